//! Submits a proposal or a change, and derives its receipt from the saved copy and the machines' claims.

use std::time::Duration;

use super::state::{read_overview, read_stored};
use crate::cli::order::{Answer, Follow, submit_and_follow};
use crate::cli::terminal::screen;
use crate::cli::{Invocation, WAITING, print_json};
use crate::config::revisions::{Failure, Progress, Revisions, Stage, Stamp};
use crate::decide::change::revision::rollout::{Vote, describe_objection};
use crate::order::{self, Blocker, Cause, OrderId, OrderKind, Receipt, State, Step, find_cluster_blocker};
use crate::report::Status;
use crate::revisions::{Machine, Overview, REQUEST};
use crate::types::{Phase, Rule};

/// Machines that do not gossip hear of a change within a minute.
const CHECK_TIMEOUT: Duration = Duration::from_secs(150);

/// What this server knows about a submitted copy at one moment.
struct Snapshot<'a> {
    submitted: &'a Revisions,
    saved: Option<Revisions>,
    overview: Overview,
    status: &'a Status,
}

fn submit_copy(
    ctx: &Invocation,
    copy: &Revisions,
    timeout: Option<Duration>,
    derive: &dyn Fn(&Snapshot<'_>) -> Receipt,
) -> anyhow::Result<Answer> {
    let follow = Follow { timeout, prints_receipt: false, ..Follow::default() };
    let submit = || Ok(REQUEST.replace(&ctx.state_dir(), copy)?);

    submit_and_follow(ctx, follow, submit, |status| {
        // A file that cannot be read leaves the order undelivered, and is read again.
        let saved = read_stored(ctx).unwrap_or_default();
        let overview = read_overview(ctx).unwrap_or_default();
        derive(&Snapshot { submitted: copy, saved, overview, status })
    })
}

/// Returns whether every live machine has accepted a proposal. Otherwise the reason is printed.
pub(super) fn collect_votes(ctx: &Invocation, proposal: &Revisions) -> anyhow::Result<bool> {
    println!("Every live machine checks the change.");
    let mut answer = submit_copy(ctx, proposal, Some(CHECK_TIMEOUT), &|now| now.derive_vote_receipt())?;
    if answer.is_done() {
        return Ok(true);
    }

    if let Some(blocker) = answer.receipt.state.blocker().cloned()
        && answer.code == WAITING
    {
        screen::error(&blocker.to_string());
        answer.receipt.state = State::Refused(blocker);
    }
    eprintln!("Nothing was changed.");
    if ctx.json {
        print_json(&answer.receipt)?;
    }
    Ok(false)
}

/// Submits a copy that changes the settings in force, and follows the machines to the end.
pub(super) fn roll_out(ctx: &Invocation, copy: &Revisions, no_wait: bool) -> anyhow::Result<u8> {
    let derive = |now: &Snapshot<'_>| match now.find_saved() {
        Err(state) => now.answer(*state, Vec::new()),
        Ok(_) if no_wait => now.answer(State::Done, Vec::new()),
        Ok(saved) => now.derive_rollout_receipt(saved),
    };
    let mut answer = submit_copy(ctx, copy, None, &derive)?;

    if no_wait && answer.is_done() {
        answer.receipt.state = State::Running;
    }
    if ctx.json {
        print_json(&answer.receipt)?;
    }

    let done = match copy.stamp.stage {
        Stage::Undone => format!("Revision {} was taken back.", copy.stamp.number),
        _ => format!("Every live machine has revision {}.", copy.stamp.number),
    };
    Ok(answer.conclude(&done, "It has begun. To see how far it is: muster config diff"))
}

/// What keeps a machine from having the settings of a copy. The text follows the machine's name.
pub(super) fn describe_progress(machine: &Machine, copy: &Stamp) -> Option<String> {
    let Some(claim) = &machine.revision else { return Some("runs an older Muster".to_owned()) };
    let has_copy = claim
        .stamp
        .as_ref()
        .is_some_and(|its| its >= copy || its.stage == Stage::Rolling && its.at(Stage::Done) == *copy);
    let subject = if copy.stage == Stage::Undone { "the rollback" } else { "the change" };

    Some(match claim.progress {
        _ if claim.refuses > claim.stamp => format!("rejects {subject}: {}", claim.cause),
        _ if !has_copy => format!("has not fetched {subject}"),
        Progress::Applied => return None,
        Progress::Receiving | Progress::Unknown => format!("is applying {subject}"),
        Progress::Waiting => "is waiting to restart k3s".to_owned(),
        Progress::Trying => "is running health checks".to_owned(),
        Progress::Failed => format!("has failed its health checks: {}", claim.cause),
    })
}

impl Snapshot<'_> {
    fn answer(&self, state: State, steps: Vec<Step>) -> Receipt {
        Receipt { id: OrderId::new(OrderKind::Revision, self.submitted.stamp.number), state, steps }
    }

    /// The saved copy if it is the submitted one, at any stage since. Otherwise the state of the order.
    fn find_saved(&self) -> Result<&Revisions, Box<State>> {
        let Revisions { stamp, after, .. } = self.submitted;
        let own = self.overview.machines.first().and_then(|own| own.revision.as_ref());

        let state = if let Some(saved) = self.saved.as_ref().filter(|saved| saved.stamp >= *stamp) {
            // Two commands on one server may have the same stamp.
            if saved.stamp.at(stamp.stage) == *stamp && saved.after == *after {
                return Ok(saved);
            }
            let detail = format!("another change was made on {}, and that one counts", saved.stamp.by);
            State::Refused(Blocker::new(Cause::Cancelled, detail).with_advice("see muster config history"))
        } else if let Some(refused) = self.overview.refused.as_ref().filter(|refused| refused.stamp == *stamp)
        {
            State::Refused(refused.blocker.clone())
        } else if let Some(own) = own.filter(|own| own.refuses.as_ref() == Some(stamp)) {
            State::Refused(describe_objection(&self.status.node.name, own))
        } else {
            let undelivered = Blocker::new(Cause::Undelivered, "Muster has not read the request");
            State::Waiting(order::find_parked_blocker(self.status).unwrap_or(undelivered))
        };
        Err(Box::new(state))
    }

    fn derive_vote_receipt(&self) -> Receipt {
        if let Err(state) = self.find_saved() {
            return self.answer(*state, Vec::new());
        }

        let own = self.overview.machines.is_empty().then_some(&self.status.node.name);
        let mut pending = self.overview.awaited.first().or(own);
        for Machine { name, revision, .. } in &self.overview.machines {
            let Some(claim) = revision else { continue };
            match Vote::of(claim, &self.submitted.stamp) {
                Vote::Objects => {
                    return self.answer(State::Refused(describe_objection(name, claim)), Vec::new());
                }
                Vote::Pending => pending = Some(name),
                Vote::Accepts => {}
            }
        }

        let blocker =
            pending.map(|name| blame_machine(Cause::Undelivered, name, "has not checked the change"));
        self.answer(blocker.map_or(State::Done, State::Waiting), Vec::new())
    }

    fn derive_rollout_receipt(&self, saved: &Revisions) -> Receipt {
        let mut steps = Vec::new();
        for machine in self.overview.machines.iter().filter(|machine| machine.revision.is_some()) {
            let progress = describe_progress(machine, &saved.stamp);
            steps.push(Step::new(
                progress.is_none(),
                &machine.name,
                progress.unwrap_or_else(|| "done".to_owned()),
            ));
        }
        steps.extend(self.overview.awaited.iter().map(|name| Step::new(false, name, "has not reported yet")));
        let is_settled = !steps.is_empty() && steps.iter().all(|step| step.stage == order::Stage::Done);

        let number = saved.stamp.number;
        let state = match (saved.stamp.stage, saved.failure()) {
            (Stage::Done, _) => {
                // Another server has heard all machines before this one.
                steps.iter_mut().for_each(|step| *step = Step::new(true, &step.name, "done"));
                steps.retain(|step| !self.overview.awaited.contains(&step.name));
                State::Done
            }
            (Stage::Undone, Some(Failure { machine, cause }))
                if self.submitted.stamp.stage != Stage::Undone =>
            {
                let blocker = |verb| {
                    Blocker::new(Cause::Failed, format!("Revision {number} {verb} back. {machine}: {cause}"))
                        .on(machine)
                };
                if is_settled {
                    State::Refused(blocker("was taken"))
                } else {
                    State::Waiting(blocker("is being rolled"))
                }
            }
            (Stage::Undone, _) if is_settled => State::Done,
            _ => self.find_blocker().map_or(State::Running, State::Waiting),
        };
        self.answer(state, steps)
    }

    fn find_blocker(&self) -> Option<Blocker> {
        if self.status.phase == Phase::Parked {
            return order::find_parked_blocker(self.status);
        }

        let find_at = |progress| {
            let mut machines = self.overview.machines.iter();
            machines.find(|machine| machine.revision.as_ref().is_some_and(|claim| claim.progress == progress))
        };
        if find_at(Progress::Receiving).or(find_at(Progress::Trying)).is_some() {
            return None;
        }

        let Some(waiting) = find_at(Progress::Waiting) else {
            return Some(blame_machine(
                Cause::Silent,
                self.overview.awaited.first()?,
                "has not reported yet",
            ));
        };
        let own = self.status.why.iter().find(|why| why.rule == Rule::K3sSettingsChanged);
        let blocker =
            find_cluster_blocker(self.status).or_else(|| Some(Blocker::from_reason(Cause::Turn, own?)));
        blocker.or_else(|| Some(blame_machine(Cause::Turn, &waiting.name, "waits for its turn")))
    }
}

fn blame_machine(cause: Cause, name: &str, state: &str) -> Blocker {
    Blocker::new(cause, format!("{name} {state}"))
        .on(name)
        .with_advice(format!("if this lasts, run muster why on {name}"))
}
