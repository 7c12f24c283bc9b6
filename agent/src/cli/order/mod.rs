//! Gives an order, and follows its receipt. The agents do the work, so Ctrl-C stops only the watching.

#[cfg(test)]
mod tests;

use std::time::Duration;

use anyhow::ensure;

use super::status::{self, explain};
pub(crate) use super::terminal::follow::Wait;
use super::terminal::follow::{Display, POLL_INTERVAL};
use super::terminal::screen;
use super::{DONE, FAILED, Invocation, PARKED, WAITING, output, print_json, runtime};
use crate::edge::clock;
use crate::order::{Blocker, Cause, Receipt, State};
use crate::report::Status;
use crate::report::status::stuck;

/// How long Muster may be without a fresh status. It restarts during some kinds of work.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
/// How long a blocker that needs a person must last. Many pass when another machine finishes its step.
const PATIENCE: Duration = Duration::from_secs(15);
/// An order usually arrives within this time, so the wait for that is not shown earlier.
const DELIVERY_PERIOD: Duration = Duration::from_secs(10);

/// How a command follows its order.
#[derive(Clone, Copy)]
pub(crate) struct Follow {
    pub(crate) wait: Wait,
    /// After this time the command exits with [`WAITING`].
    pub(crate) timeout: Option<Duration>,
    /// How long the order must have been done.
    pub(crate) settle: Duration,
    /// Whether no person watches. Only a final receipt or the timeout ends the command then.
    pub(crate) is_unattended: bool,
    /// Whether the last receipt is the command's JSON output.
    pub(crate) prints_receipt: bool,
}

impl Default for Follow {
    fn default() -> Self {
        Self {
            wait: Wait::ALWAYS,
            timeout: None,
            settle: Duration::ZERO,
            is_unattended: false,
            prints_receipt: true,
        }
    }
}

/// The last receipt of an order, and the exit code that follows from it.
pub(crate) struct Answer {
    pub(crate) code: u8,
    pub(crate) receipt: Receipt,
}

impl Answer {
    pub(crate) fn is_done(&self) -> bool {
        self.receipt.state == State::Done
    }

    /// Prints one text if the order is done, and the other if the command has not waited for that. Returns the
    /// exit code.
    pub(crate) fn conclude(&self, done: &str, begun: &str) -> u8 {
        if self.code == DONE {
            screen::paragraph(if self.is_done() { done } else { begun });
        }
        self.code
    }
}

/// With `--output json`, sends all further text to standard error.
pub(crate) fn reserve_stdout(ctx: &Invocation) {
    if ctx.json {
        output::divert_text();
    }
}

/// Shows the progress on standard error, and prints the blocker of an order that fails.
pub(crate) fn submit_and_follow(
    ctx: &Invocation,
    follow: Follow,
    submit: impl FnOnce() -> anyhow::Result<()>,
    mut read_receipt: impl FnMut(&Status) -> Receipt,
) -> anyhow::Result<Answer> {
    submit()?;
    follow_order(ctx, follow, &mut read_receipt)
}

/// The second half of [`submit_and_follow`], for work that has begun already.
pub(crate) fn follow_order(
    ctx: &Invocation,
    follow: Follow,
    read_receipt: &mut dyn FnMut(&Status) -> Receipt,
) -> anyhow::Result<Answer> {
    // Muster need not run yet, and its last status is from before the order. So only the id counts here.
    let before = ctx.status().unwrap_or_else(|_| stuck("", "", Vec::new(), 0));
    let id = read_receipt(&before).id;
    let blocker = Blocker::new(Cause::Undelivered, "Muster has not answered yet");
    let receipt = Receipt::new(id, State::Waiting(blocker));

    let answer = if follow.wait.is_wanted() {
        watch(follow, receipt, &mut || Ok(read_receipt(&read_current_status(ctx)?)))?
    } else {
        Answer { code: DONE, receipt }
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
    ensure!(!status::is_old(&status), "see systemctl status muster on {}", status.node.name);
    Ok(status)
}

fn watch(
    follow: Follow,
    mut receipt: Receipt,
    read_receipt: &mut dyn FnMut() -> anyhow::Result<Receipt>,
) -> anyhow::Result<Answer> {
    let runtime = runtime()?;
    let began = clock::since_boot();
    let mut display = Display::new();
    let mut timer = ExitTimer::default();
    let mut last_heard = Duration::ZERO;

    loop {
        let elapsed = clock::since_boot().saturating_sub(began);
        let code = match read_receipt() {
            Ok(fresh) => {
                receipt = fresh;
                last_heard = elapsed;
                timer.choose_code(follow, &receipt.state, elapsed)
            }
            Err(cause) if !follow.is_unattended && elapsed > last_heard + SILENCE_LIMIT => {
                return Err(cause.context("Muster has reported nothing for a minute"));
            }
            Err(_) => None,
        };
        let code = code.or(follow.timeout.is_some_and(|timeout| elapsed >= timeout).then_some(WAITING));

        let is_news = |blocker: &&Blocker| blocker.cause != Cause::Undelivered || elapsed >= DELIVERY_PERIOD;
        let note = receipt.state.blocker().filter(is_news).map(describe);
        display.show(&receipt.steps, note.as_deref(), elapsed, code);

        if let Some(code) = code {
            return Ok(Answer { code, receipt });
        }
        runtime.block_on(async { tokio::time::sleep(POLL_INTERVAL).await });
    }
}

pub(crate) fn describe(blocker: &Blocker) -> String {
    explain::on_this_machine(&blocker.to_string())
}

/// Measures how long the receipts have called for the same exit code.
#[derive(Default)]
struct ExitTimer {
    code: Option<u8>,
    since: Duration,
}

impl ExitTimer {
    fn choose_code(&mut self, follow: Follow, state: &State, now: Duration) -> Option<u8> {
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

        let needed = if code == Some(DONE) { follow.settle } else { PATIENCE };
        if now >= self.since + needed { code } else { None }
    }
}
