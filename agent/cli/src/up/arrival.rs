//! Shows this machine's progress into a cluster in five steps, and the operator's next steps afterwards. A
//! `Receipt` is the progress that is displayed, and a `Blocker` says why it waits or has failed.

use std::time::Duration;

use muster_client::cli::context::Invocation;
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::order::{Answer, Follow, Wait, follow_order, follow_with_ticket};
use muster_client::cli::{DONE, WAITING};
use muster_core::config::FoundingMode;
use muster_core::founding::OpenRequest;
use muster_core::gossip::Role;
use muster_core::ledger::Record;
use muster_core::order::{Blocker, Cause, OrderId, OrderKind, Receipt, State, Step, find_parked_blocker};
use muster_core::status::Status;
use muster_core::status::findings::{FindingContext, FixedBy, findings};
use muster_core::status::headline::describe_awaited_founders;
use muster_core::types::{Instant, Phase, Rule, Why, columns};
use muster_sys::edge::clock;

use muster_daemon::engine::requests;

const STEPS: [&str; 5] = [
    "Install Muster as a service",
    "Prepare this host",
    "Look for other machines",
    "Create or join the cluster",
    "Start k3s and wait until this machine is Ready",
];
/// How many seconds each step may last before the reason for the wait is shown. Until then waiting is normal, even
/// if the reason quotes an error of k3s.
const USUAL_SECONDS: [u64; 5] = [0, 20, 15, 45, 75];
/// The timeout on a machine that only joins, because nobody can press Ctrl-C in a pipe or in cloud-init.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Follows this machine until it serves, and says what to do next.
pub(crate) fn follow_until_ready(ctx: &Invocation) -> anyhow::Result<u8> {
    let mut arrival = Arrival::default();
    let began = clock::wall_seconds();
    let only_joins = ctx.load().is_ok_and(|loaded| loaded.settings.founding == FoundingMode::Never);
    let timeout = only_joins.then_some(JOIN_TIMEOUT);
    let follow = Follow { prints_receipt: false, timeout, ..Follow::default() };
    let Answer { code, .. } = follow_order(ctx, follow, &mut |status| {
        // Muster has just been restarted, so ignore a status file that its previous run wrote.
        if status.written_unix < began {
            Receipt::new(id(status), State::Running)
        } else {
            arrival.advance(status, clock::now())
        }
    })?;
    if code == DONE {
        print!("\n{}", next_steps(&ctx.status()?));
    } else if code == WAITING {
        eprintln!("muster: this machine has not joined yet, and Muster keeps trying. See muster why");
    }
    Ok(code)
}

/// Follows an order that allows the machines to create a cluster, until this machine is ready in it.
pub(crate) fn follow_founding(ctx: &Invocation, kind: OrderKind, era: u64, wait: Wait) -> anyhow::Result<u8> {
    let id = OrderId::new(kind, era);
    let run_dir = ctx.run_dir();
    let mut arrival = Arrival::default();
    // No cluster is known, this machine has agreed to no attempt to create one, and it restores no backup.
    let has_not_begun = |record: Record| {
        record.certificate.is_none() && record.register.promised.is_none() && !record.restores_alone()
    };

    let ticket = Ticket::Founding { kind, era };
    let answer = follow_with_ticket(ctx, Follow { wait, ..Follow::default() }, &ticket, &mut |status| {
        // Muster records the founding in the ledger, and then deletes the request. Reading in the opposite order
        // keeps a founding that begins right now from looking like an expired request.
        if requests::read::<OpenRequest>(&run_dir).is_absent() && ctx.read_ledger().is_ok_and(has_not_begun) {
            let blocker = Blocker::new(Cause::Cancelled, "the request has expired, and there is no cluster");
            return Receipt::new(id.clone(), State::Refused(blocker.with_advice("see muster why")));
        }
        Receipt { id: id.clone(), ..arrival.advance(status, clock::now()) }
    })?;

    if answer.is_done() {
        print!("\n{}", next_steps(&ctx.status()?));
    }
    Ok(answer.code)
}

fn id(status: &Status) -> OrderId {
    OrderId::new(OrderKind::Join, &status.node.name)
}

/// The status entry for this machine's test pod, while that test is pending or has failed. The test is needed because
/// a Ready Node may still start no pod, for example without a registry.
pub(super) fn find_unpassed_pod_test(status: &Status) -> Option<&Why> {
    let is_own = |why: &Why| why.machine.as_deref() == Some(&*status.node.name);
    status.why.iter().find(|why| why.has_any_rule(&[Rule::PodTest, Rule::PodsDoNotStart]) && is_own(why))
}

/// The obstacle that ends the command: the machine is parked, or its test pod failed.
pub(super) fn find_final_blocker(status: &Status) -> Option<Blocker> {
    let failure = find_unpassed_pod_test(status).filter(|why| why.rule == Rule::PodsDoNotStart);
    find_parked_blocker(status)
        .or(failure.map(|why| Blocker::from_reason(Cause::Machine, why).needing_person()))
}

/// The highest step reached, as an index into `STEPS`, and since when. It never goes back, although the phase can.
#[derive(Default)]
struct Arrival {
    step: usize,
    since: Instant,
}

impl Arrival {
    /// Moves on to the step that the status shows, and returns the progress to display.
    fn advance(&mut self, status: &Status, now: Instant) -> Receipt {
        let pod_test = find_unpassed_pod_test(status);
        let is_before_k3s_start = status.certificate.is_none() || status.k3s.unit == "inactive";
        let step = match status.phase {
            Phase::Preparing | Phase::Parked | Phase::Unknown => 1,
            Phase::Seeking => 2,
            Phase::Electing => 3,
            Phase::Founding | Phase::Joining if is_before_k3s_start => 3,
            Phase::Founding | Phase::Joining | Phase::Degraded => 4,
            Phase::Serving if pod_test.is_some() => 4,
            Phase::Serving => STEPS.len(),
        };
        if step > self.step {
            (self.step, self.since) = (step, now);
        }
        if step == STEPS.len() {
            return Receipt::from_steps(id(status), Step::sequence(&STEPS, step, /* note */ ""), None);
        }

        let top_reason = pod_test.or(status.why.first());
        let fetching =
            top_reason.filter(|why| why.rule == Rule::FetchingK3s).map(|why| why.detail.to_string());
        let step_note = describe_awaited_founders(status).or(fetching);
        let is_late = USUAL_SECONDS.get(self.step).is_none_or(|usual| (now - self.since).as_secs() >= *usual);
        let needs_operator = findings(status, &FindingContext::default())
            .iter()
            .any(|finding| Some(&finding.why) == top_reason && finding.fixed_by == FixedBy::You);
        let cannot_download = top_reason.is_some_and(|why| why.rule == Rule::K3sUnavailable);
        let is_worth_showing = is_late || needs_operator || cannot_download;
        // A note beside the step already explains the wait.
        let shown_reason = if is_worth_showing && step_note.is_none() { top_reason } else { None };
        let steps = Step::sequence(&STEPS, self.step, &step_note.unwrap_or_default());
        let blocker =
            find_final_blocker(status).or(shown_reason.map(|why| Blocker::from_reason(Cause::Machine, why)));
        Receipt { id: id(status), state: blocker.map_or(State::Running, State::Waiting), steps }
    }
}

fn next_steps(status: &Status) -> String {
    let (name, cluster) = (&status.node.name, &status.cluster);
    let row = |what: &str, command: &str| [format!("  {what}"), command.to_owned()];
    let mut rows = vec![row("See the machines", "muster status")];
    let role = match status.node.role {
        Role::Server => "a server",
        _ if status.node.balances => "a balancer",
        _ => "an agent",
    };
    if status.node.role == Role::Server {
        rows.push(row("Use the cluster here", "k3s kubectl get nodes"));
        rows.push(row("Use it from elsewhere", "muster kubeconfig > admin.yaml"));
        if status.wanted.servers == 1 {
            rows.push(row("Allow three servers", "muster up --servers 3"));
        }
        rows.push(row("Add a machine", "muster invite | ssh root@ADDRESS sh"));
    }
    format!("{name} is {role} of cluster {cluster}, and ready.\n\n{}", columns(&rows))
}

#[cfg(test)]
mod tests {
    use muster_core::order::Stage;
    use muster_core::status::testing::cluster;

    use super::*;

    fn in_phase(phase: Phase, rule: Rule) -> Status {
        Status { phase, why: vec![Why::new(rule, "a detail", "a step")], ..cluster() }
    }

    #[test]
    fn an_ordinary_reason_is_shown_only_when_its_step_is_late() {
        let (mut arrival, status) = (Arrival::default(), in_phase(Phase::Founding, Rule::FounderUnproven));
        assert_eq!(arrival.advance(&status, Instant::from_secs(100)).state, State::Running);
        let late = arrival.advance(&status, Instant::from_secs(145)).state;
        assert_eq!(late.blocker().unwrap().to_string(), "founder-unproven: a detail. Next: a step");
    }

    #[test]
    fn a_finished_step_stays_finished() {
        let mut arrival = Arrival::default();
        arrival.advance(&in_phase(Phase::Electing, Rule::FounderUnproven), Instant::ZERO);
        let steps = arrival.advance(&in_phase(Phase::Preparing, Rule::FetchingK3s), Instant::ZERO).steps;
        assert_eq!(
            (steps[2].stage, steps[3].stage, &*steps[3].note),
            (Stage::Done, Stage::Running, "a detail")
        );
    }

    #[test]
    fn it_does_not_end_with_success_before_a_pod_has_started_here() {
        let state = |rule, machine: &str| {
            let status =
                Status { why: vec![Why::new(rule, "a detail", "a step").about(machine)], ..cluster() };
            Arrival::default().advance(&status, Instant::ZERO).state
        };
        let own = cluster().node.name;

        assert_eq!(state(Rule::PodTest, &own), State::Running);
        assert!(state(Rule::PodsDoNotStart, &own).blocker().unwrap().needs_person);
        assert_eq!(state(Rule::PodsDoNotStart, "another"), State::Done);
    }

    #[test]
    fn it_ends_when_the_machine_serves_or_is_parked() {
        let state = |status: &Status| Arrival::default().advance(status, Instant::ZERO).state;
        assert_eq!(state(&cluster()), State::Done);
        assert_eq!(
            state(&in_phase(Phase::Parked, Rule::DuplicateName)).blocker().unwrap().cause,
            Cause::Parked
        );
        assert_eq!(state(&in_phase(Phase::Joining, Rule::K3sStarting)), State::Running);
    }
}
