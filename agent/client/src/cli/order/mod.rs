//! Submits an order, such as a reboot, and follows its receipt in the status. A `Blocker` is the reason why an order
//! waits or is refused. The machines do the work, so Ctrl-C stops only the watching.

#[cfg(test)]
mod tests;
pub mod ticket;

use std::time::Duration;

use anyhow::ensure;
use muster_core::order::{Blocker, Cause, OrderId, Receipt, State};
use muster_core::status::{Status, parked_status};
use muster_core::types::{Instant, format_duration};
use muster_sys::edge::clock;

use self::ticket::Ticket;
use super::status::{self, explain};
pub use super::terminal::follow::{Display, Wait};
use super::terminal::follow::{POLL_INTERVAL, REBOOT_TIMEOUT};
use super::terminal::screen;
use super::{DONE, FAILED, Invocation, PARKED, WAITING, output, print_json, runtime};

/// How long the command waits for a fresh status. Gaps are normal, because Muster restarts during some orders.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// How long a blocker that needs an operator must last to end the command. Many clear when another machine
/// finishes.
const BLOCKER_TIMEOUT: Duration = Duration::from_secs(15);
/// An order usually reaches the machines within this time, so "undelivered" is shown only afterwards.
const DELIVERY_PERIOD: Duration = Duration::from_secs(10);

/// How a command follows its order.
#[derive(Clone, Copy)]
pub struct Follow {
    pub wait: Wait,
    /// After this time the command exits with [`WAITING`].
    pub timeout: Option<Duration>,
    /// How long the receipt must stay `Done` before the command exits.
    pub settle_time: Duration,
    /// Whether no person watches. Only a final receipt or the timeout ends the command then.
    pub is_unattended: bool,
    /// Whether the last receipt is the command's JSON output.
    pub prints_receipt: bool,
    /// Whether the API of `--kubeconfig` is expected back if it stops answering.
    pub expects_api_back: bool,
}

impl Default for Follow {
    fn default() -> Self {
        Self {
            wait: Wait::ALWAYS,
            timeout: None,
            settle_time: Duration::ZERO,
            is_unattended: false,
            prints_receipt: true,
            expects_api_back: true,
        }
    }
}

/// The last receipt of an order, and the exit code that follows from it.
pub struct Answer {
    pub code: u8,
    pub receipt: Receipt,
}

impl Answer {
    pub fn is_done(&self) -> bool {
        self.receipt.state == State::Done
    }

    /// Returns the exit code. On success it prints `done_message`, or `begun_message` if it did not wait.
    pub fn conclude(&self, done_message: &str, begun_message: &str) -> u8 {
        if self.code == DONE {
            screen::paragraph(if self.is_done() { done_message } else { begun_message });
        }
        self.code
    }
}

/// With `--output json`, sends all further text to standard error.
pub fn reserve_stdout(ctx: &Invocation) {
    if ctx.json {
        output::divert_text();
    }
}

/// Calls `submit`, shows the order's progress on standard error, and prints the blocker if the order fails.
pub fn submit_and_follow(
    ctx: &Invocation,
    follow: Follow,
    submit: impl FnOnce() -> anyhow::Result<()>,
    mut read_receipt: impl FnMut(&Status) -> Receipt,
) -> anyhow::Result<Answer> {
    submit()?;
    follow_order(ctx, follow, &mut read_receipt)
}

/// Like [`follow_order`]. With `--ssh`, the command continues from `ticket` if this machine reboots meanwhile.
pub fn follow_with_ticket(
    ctx: &Invocation,
    follow: Follow,
    ticket: &Ticket,
    read_receipt: &mut dyn FnMut(&Status) -> Receipt,
) -> anyhow::Result<Answer> {
    if follow.wait.is_wanted() {
        ticket.hand_out(ctx);
    }
    follow_order(ctx, follow, read_receipt)
}

/// The second half of [`submit_and_follow`], for work that has begun already.
pub fn follow_order(
    ctx: &Invocation,
    follow: Follow,
    read_receipt: &mut dyn FnMut(&Status) -> Receipt,
) -> anyhow::Result<Answer> {
    // `read_receipt` is called here only to learn the order's ID, so an old or empty status will do.
    let empty_status = || parked_status("", "", Vec::new(), 0);
    let id = read_receipt(&ctx.status().unwrap_or_else(|_| empty_status())).id;

    let answer = if follow.wait.is_wanted() {
        let mut poll = || read_current_status(ctx).map(|status| read_receipt(&status));
        let outlasts_reboot = ctx.remote.is_some() && follow.expects_api_back;
        Watcher { outlasts_reboot, ..Watcher::new(follow, id, Display::new()) }.watch(&mut poll)?
    } else {
        Answer { code: DONE, receipt: unanswered_receipt(id) }
    };

    if let (FAILED | PARKED, Some(blocker)) = (answer.code, answer.receipt.state.blocker()) {
        screen::error(&describe(blocker));
    }
    if ctx.json && follow.prints_receipt {
        print_json(&answer.receipt)?;
    }
    Ok(answer)
}

fn read_current_status(ctx: &Invocation) -> anyhow::Result<Status> {
    let status = ctx.status()?;
    ensure!(!status::is_status_stale(&status), "see systemctl status muster on {}", status.node.name);
    Ok(status)
}

fn unanswered_receipt(id: OrderId) -> Receipt {
    Receipt::new(id, State::Waiting(Blocker::new(Cause::Undelivered, "Muster has not answered yet")))
}

/// Shows the receipts of one order, and decides when its command ends.
pub struct Watcher {
    follow: Follow,
    receipt: Receipt,
    display: Display,
    timer: ExitTimer,
    began: Instant,
    last_heard: Instant,
    /// Whether the receipts come from another machine, which may be rebooting.
    outlasts_reboot: bool,
}

impl Watcher {
    pub fn new(follow: Follow, id: OrderId, display: Display) -> Self {
        Self {
            follow,
            receipt: unanswered_receipt(id),
            display,
            timer: ExitTimer::default(),
            began: clock::now(),
            last_heard: clock::now(),
            outlasts_reboot: false,
        }
    }

    pub fn watch(
        mut self,
        read_receipt: &mut dyn FnMut() -> anyhow::Result<Receipt>,
    ) -> anyhow::Result<Answer> {
        let runtime = runtime()?;
        loop {
            if let Some(answer) = self.take_receipt(read_receipt(), clock::now())? {
                return Ok(answer);
            }
            runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
        }
    }

    /// Like `watch`, for a command that runs other tasks meanwhile. It polls half as often, because each reading
    /// is a request to other machines.
    pub async fn watch_async(
        mut self,
        mut read_state: impl AsyncFnMut() -> anyhow::Result<State>,
    ) -> anyhow::Result<Answer> {
        loop {
            let reading = read_state().await.map(|state| Receipt::new(self.receipt.id.clone(), state));
            if let Some(answer) = self.take_receipt(reading, clock::now())? {
                return Ok(answer);
            }
            tokio::time::sleep(2 * POLL_INTERVAL).await;
        }
    }

    /// Shows one reading, and returns the answer if the command should end now.
    fn take_receipt(
        &mut self,
        reading: anyhow::Result<Receipt>,
        now: Instant,
    ) -> anyhow::Result<Option<Answer>> {
        let follow = self.follow;
        let elapsed = now - self.began;
        let mut silence_note = None;
        let mut code = match reading {
            Ok(reading) => {
                self.receipt = reading;
                self.last_heard = now;
                self.timer.update(follow, &self.receipt.state, now)
            }
            Err(cause) if self.outlasts_reboot => {
                let limit = format_duration(REBOOT_TIMEOUT.as_secs());
                if now > self.last_heard + REBOOT_TIMEOUT {
                    return Err(
                        cause.context(format!("the result is unknown, after {limit} without a status"))
                    );
                }
                silence_note = (now > self.last_heard + DELIVERY_PERIOD).then(|| {
                    format!("Waiting up to {limit} for the API, whose server may be rebooting: {cause}")
                });
                None
            }
            Err(cause) if !follow.is_unattended && now > self.last_heard + SILENCE_LIMIT => {
                return Err(cause.context("Muster has reported nothing for a minute"));
            }
            Err(_) => None,
        };
        let has_timed_out = follow.timeout.is_some_and(|timeout| elapsed >= timeout);
        if code.is_none() && has_timed_out {
            code = Some(WAITING);
        }

        let is_worth_showing =
            |blocker: &&Blocker| blocker.cause != Cause::Undelivered || elapsed >= DELIVERY_PERIOD;
        let note =
            silence_note.or_else(|| self.receipt.state.blocker().filter(is_worth_showing).map(describe));
        self.display.show(&self.receipt.steps, note.as_deref(), elapsed, code);

        Ok(code.map(|code| Answer { code, receipt: self.receipt.clone() }))
    }
}

pub fn describe(blocker: &Blocker) -> String {
    explain::with_local_doc_paths(&blocker.to_string())
}

/// Measures how long the receipts have called for the same exit code.
#[derive(Default)]
struct ExitTimer {
    code: Option<u8>,
    since: Instant,
}

impl ExitTimer {
    /// Restarts the timer if `state` calls for another exit code than before. Returns the code once it has lasted long
    /// enough. A refusal ends the command at once.
    fn update(&mut self, follow: Follow, state: &State, now: Instant) -> Option<u8> {
        let code = match state {
            State::Refused(_) => return Some(FAILED),
            State::Done => Some(DONE),
            State::Waiting(blocker) if blocker.needs_person && !follow.is_unattended => {
                Some(if blocker.cause == Cause::Parked { PARKED } else { FAILED })
            }
            State::Waiting(_) | State::Running => None,
        };
        if code != self.code {
            *self = Self { code, since: now };
        }

        let required_duration = if code == Some(DONE) { follow.settle_time } else { BLOCKER_TIMEOUT };
        if now >= self.since + required_duration { code } else { None }
    }
}
