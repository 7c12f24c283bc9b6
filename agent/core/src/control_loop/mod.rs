//! Muster's control loop: observe, decide, write the ledger, publish the claim, act, report, and wait.
//!
//! Safety depends on writing before publishing: a claim is built from the record that [`World::commit`] returned,
//! never from the one that was planned.

mod claim;
mod remedy;
mod runner;
mod world;

use std::time::Duration;

use crate::config::Settings;
use crate::decide::admission::admit_commit;
use crate::decide::{Act, Observed, Plan, decide, should_gossip};
use crate::feature::Guard;
use crate::ledger::Record;

pub use crate::decide::{Outcome, Report, Retries, Waits};
pub use claim::{OwnFacts, build_claim};
pub use remedy::{ClusterOps, DrainFor, EtcdMember, NodeChange, carry_out};
pub use world::World;

/// One pass of the loop, without the wait at its end.
pub async fn tick<W: World>(world: &mut W, settings: &Settings) -> Report {
    let seen = world.observe().await;
    let mut plan = decide(&seen, settings);
    // Escalate the reasons for which this machine has waited too long.
    world.waits().enforce_limits(&seen, settings, &mut plan);
    world.do_housekeeping(&seen);

    write_ledger(world, &seen, settings, &mut plan).await;
    let record = plan.commit.as_deref().unwrap_or(&seen.record);
    let own = world.own_facts(claim::claimed_role(record));
    world.publish(build_claim(&seen, settings, &plan, record, own)).await;

    let outcomes = runner::run_steps(world, &seen, &mut plan).await;
    // Check the waits again, because a failed step adds its reason to the plan.
    world.waits().enforce_limits(&seen, settings, &mut plan);
    world.waits().record(&seen, &plan.why);

    let report = Report { plan, outcomes };
    world.report(&seen, &report).await;
    world.set_gossip(should_gossip(&seen, settings));
    report
}

/// Writes the record in `plan.commit`, and replaces it with the record as written. After a failure, `plan.commit` is
/// `None`, and the plan keeps only the steps that have no precondition.
async fn write_ledger<W: World>(world: &mut W, seen: &Observed, settings: &Settings, plan: &mut Plan) {
    let next = match plan.commit.take() {
        Some(planned) => *planned,
        // An earlier write that failed may still have reached the disk, so rewrite the known record.
        None if world.is_ledger_in_doubt() => Record::clone(&seen.record),
        None => return,
    };

    let written = match admit_commit(seen, settings, next, plan.discarded_by) {
        Ok(admitted) => world.commit(admitted).await,
        Err(refusal) => Err(refusal.why),
    };
    match written {
        Ok(record) => plan.commit = Some(Box::new(record)),
        Err(why) => {
            plan.why.insert(0, why);
            plan.acts.retain(|act| matches!(act, Act::Feature(step) if step.declare().guard == Guard::None));
            plan.wake = Duration::from_secs(1);
        }
    }
}

/// Runs until the future is dropped or the settings must be read again.
pub async fn run<W: World>(world: &mut W, settings: &Settings) {
    let mut settings = settings.clone();
    loop {
        let report = tick(world, &settings).await;
        if world.is_outdated() {
            return;
        }
        if let Some(new) = world.take_new_settings() {
            settings = new;
        }
        let delay = report.plan.wake;
        world.wait(delay).await;
    }
}
