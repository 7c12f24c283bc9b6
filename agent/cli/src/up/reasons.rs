//! The verbose output of `muster up`: one line whenever the machine's phase, or the reason why it waits, changes.

use std::path::Path;
use std::time::Duration;

use anyhow::anyhow;
use muster_client::cli::order::{Display, Follow, Watcher, describe};
use muster_client::cli::status::explain;
use muster_client::cli::status::file::read_at;
use muster_client::cli::{FAILED, PARKED};
use muster_core::order::{OrderId, OrderKind, Receipt, Step};
use muster_core::status::Status;
use muster_core::types::Phase;
use muster_sys::edge::clock;

use super::arrival::{find_final_blocker, find_unpassed_pod_test};

const ADVICE_DELAY: Duration = Duration::from_secs(10);

/// Follows this machine until it serves and runs pods, or needs an operator.
pub(super) fn follow_reasons(status_file: &Path) -> anyhow::Result<u8> {
    let id = OrderId::new(OrderKind::Join, "");
    let began = clock::now();
    let mut log = ReasonLog::default();

    // Treat the join as an order with one step, to reuse the polling and the exit codes of orders.
    let answer = Watcher::new(Follow::default(), id.clone(), Display::Hidden).watch(&mut || {
        let status = read_at(status_file).map_err(|_| anyhow!("see systemctl status muster"))?;
        log.print_changes(&status, clock::now() - began);

        let runs_pods = status.phase == Phase::Serving && find_unpassed_pod_test(&status).is_none();
        let step = Step::new(/* done */ runs_pods, "Join the cluster", /* note */ "");
        Ok(Receipt::from_steps(id.clone(), vec![step], find_final_blocker(&status)))
    })?;

    if answer.code == PARKED {
        eprintln!("muster: this machine is waiting for you. The service keeps retrying; see muster why");
    } else if let (FAILED, Some(blocker)) = (answer.code, answer.receipt.state.blocker()) {
        eprintln!("muster: {}", describe(blocker));
    }
    Ok(answer.code)
}

/// Prints each new phase and reason once, and the reason's advice if it persists.
#[derive(Default)]
struct ReasonLog {
    last_line: String,
    /// The elapsed time at which the advice is due. `None` once it is printed.
    advice_due_at: Option<Duration>,
}

impl ReasonLog {
    fn print_changes(&mut self, status: &Status, elapsed: Duration) {
        let reason = find_unpassed_pod_test(status).or(status.why.first());
        let (rule, detail, advice) = match reason {
            Some(why) => (&*why.rule, &*why.detail, &*why.next),
            None => ("", "", ""),
        };

        let line = format!("{:10} {rule}: {detail}", status.phase);
        if line != self.last_line {
            println!("{:7.1} s  {line}", elapsed.as_secs_f64());
            *self = Self { last_line: line, advice_due_at: Some(elapsed + ADVICE_DELAY) };
        }

        let is_advice_due = self.advice_due_at.is_some_and(|at| elapsed >= at);
        if is_advice_due && !advice.is_empty() {
            self.advice_due_at = None;
            println!("{:9}  {:10} next: {}", "", "", explain::with_local_doc_paths(advice));
        }
    }
}
