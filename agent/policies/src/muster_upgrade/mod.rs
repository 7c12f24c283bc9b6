//! Upgrades Muster on every machine. All servers fetch the release, then they try it one at a time, and the agents
//! follow. The first failure stops the others. Machines learn each other's progress from their claims. A new
//! machine upgrades before it joins. The trial and the rollback are in `cli/upgrade/trial.rs`.
//!
//! A machine's stage goes from `Fetching` through `Ready` and `Trial` to `Done` or `Failed`, unless it is `Skipped`.

mod step;
pub mod trial;

use std::borrow::Cow;
use std::time::Duration;

use muster_core::decide::admission::Operation;
use muster_core::decide::change::turn_waits::wait_for_agent_slot;
use muster_core::decide::shared_settings;
use muster_core::feature::{
    CATCH_UP_TIMEOUT, Checkpoint, Due, Feature, Hold, RequiredServers, View, WAITING_TICK, Work,
};
use muster_core::gossip::{Claim, Role};
use muster_core::status::Status;
use muster_core::types::{
    Hazard, Known, MusterProgress, MusterRelease, MusterStage, Phase, PlannedOperation, QueueEntry,
    QueueState, Rule, Why,
};

pub use step::MusterStep;

/// How long agents wait for a silent server, which may only be restarting for its trial.
const TRIAL_SILENCE_LIMIT: Duration = Duration::from_secs(600);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MusterUpgrade {
    /// How far this machine is with the newest release of its cluster.
    pub progress: Option<MusterProgress>,
}

impl Feature for MusterUpgrade {
    const NAME: &str = "muster_upgrade";
    type Step = MusterStep;
    type Claim = MusterProgress;

    fn plan_while_serving(seen: View<'_, Self>, role: Role) -> Work<MusterStep> {
        plan_fetch(seen, role)
    }

    fn claim(seen: View<'_, Self>, role: Role) -> Option<MusterProgress> {
        let mut own = seen.own.progress.clone()?;
        // An agent leaves the checksums out, because servers keep the claims of thousands of agents.
        if role != Role::Server {
            own.release.sums.clear();
        }
        Some(own)
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        status.wanted.muster.clone_from(&seen.own.progress);
    }

    fn find_due(seen: View<'_, Self>, role: Role) -> Option<Due<MusterStep>> {
        find_due_restart(seen, role)
    }

    fn find_planned(seen: View<'_, Self>) -> Known<QueueEntry> {
        summarise_stages(seen).map_or(Known::Absent, Known::Yes)
    }

    fn find_hazard(seen: View<'_, Self>, hazard: Hazard) -> Known<Why> {
        if hazard != Hazard::Unhealthy {
            return Known::Absent;
        }
        let Some(name) = find_machine_on_trial(seen) else { return Known::Absent };
        let next = format!("waits while {name} tries a new Muster");
        Known::Yes(Why::new(Rule::MusterUpgrade, "a new Muster is on trial", next))
    }

    fn hold(seen: View<'_, Self>, checkpoint: Checkpoint) -> Option<Hold<MusterStep>> {
        if checkpoint != Checkpoint::TakeRole {
            return None;
        }
        // A machine that cannot use the cluster's settings yet may need the newer Muster to understand them.
        let must_upgrade = shared_settings::explain_missing_settings(seen.shared()).is_some();
        // Any other machine is held back only for a while. It then joins, and upgrades as a member.
        if !must_upgrade && seen.core.running_for() >= CATCH_UP_TIMEOUT {
            return None;
        }
        hold_newcomer_for_upgrade(seen, must_upgrade)
    }
}

/// Another machine's progress with this release.
fn stage_of(claim: &Claim, release: &MusterRelease) -> Option<MusterStage> {
    let progress = claim.restart.muster.as_ref()?;
    // Agents leave the checksums out of their claims, so only their release's number is compared.
    let is_same_release = progress.release == *release
        || (claim.role == Role::Agent && progress.release.number == release.number);
    is_same_release.then_some(progress.stage)
}

fn has_finished(claim: &Claim, release: &MusterRelease) -> bool {
    matches!(stage_of(claim, release), Some(MusterStage::Done | MusterStage::Skipped))
}

/// The upgrade's entry in the cluster's queue of operations, while a machine has not finished the newest release.
/// During a trial it is `Critical`, which no other operation may overlap.
fn summarise_stages(seen: View<'_, MusterUpgrade>) -> Option<QueueEntry> {
    let own = seen.own.progress.as_ref();
    let servers_progress = seen.other_servers().filter_map(|claim| claim.restart.muster.as_deref());
    let newest = &servers_progress.chain(own).max()?.release;

    let mut stages: Vec<MusterStage> =
        seen.trusted_members().filter_map(|claim| stage_of(claim, newest)).collect();
    if let Some(own) = own
        && own.release == *newest
    {
        stages.push(own.stage);
    }
    let state = if find_machine_on_trial(seen).is_some() {
        QueueState::Critical
    } else if stages.contains(&MusterStage::Failed) {
        QueueState::Blocked
    } else if stages.contains(&MusterStage::Done) {
        QueueState::Running
    } else {
        QueueState::Waiting
    };

    let machines_left =
        stages.iter().filter(|stage| !matches!(stage, MusterStage::Done | MusterStage::Skipped)).count();
    if machines_left == 0 && state != QueueState::Critical {
        return None;
    }
    Some(QueueEntry { state, operation: PlannedOperation::UpgradeMuster, machines_left })
}

/// A server that has not finished this release, so that the agents must wait.
fn find_unfinished_server<'a>(seen: View<'a, MusterUpgrade>, release: &MusterRelease) -> Option<&'a Claim> {
    let is_gone = |claim: &Claim| seen.core.silent_for(claim) >= TRIAL_SILENCE_LIMIT;
    seen.heard().find(|claim| claim.role == Role::Server && !is_gone(claim) && !has_finished(claim, release))
}

/// The release that this machine should install. A server accepts it from an etcd voter. An agent cannot identify
/// voters, so it accepts a release that all servers have finished.
fn find_offered_release(seen: View<'_, MusterUpgrade>, role: Role) -> Option<&MusterRelease> {
    let offers = seen.other_servers().filter_map(|claim| Some((claim, claim.restart.muster.as_deref()?)));
    let trusted = offers.filter(|&(claim, offer)| match role {
        // A server that is still fetching has no binary to give, and a failed fetch costs a pause.
        Role::Server => {
            seen.core.is_voter(&claim.owner) == Some(true) && offer.stage != MusterStage::Fetching
        }
        _ => find_unfinished_server(seen, &offer.release).is_none(),
    });
    trusted.map(|(_, offer)| &offer.release).max()
}

/// Fetches the newest release, and reports one that is not installed here.
fn plan_fetch(seen: View<'_, MusterUpgrade>, role: Role) -> Work<MusterStep> {
    let mut work = Work::default();
    let own = seen.own.progress.as_ref();
    let wanted = find_release_to_fetch(seen, role);

    let is_on_trial = own.is_some_and(|own| own.stage == MusterStage::Trial);
    if !is_on_trial && let Some(release) = wanted {
        let has_fetched =
            |claim: &&Claim| stage_of(claim, release).is_some_and(|stage| stage != MusterStage::Fetching);
        let from = seen.other_servers().filter(has_fetched).map(|claim| claim.address).collect();
        work.steps.push(MusterStep::Fetch { release: Box::new(release.clone()), from });
    }

    work.why.extend(own.and_then(report_progress));
    if role == Role::Agent && wanted.is_none() {
        work.why.extend(explain_wait_for_silent_server(seen));
    }
    work
}

/// An offered release that is newer than this machine's, or else the one whose fetch has not succeeded yet.
fn find_release_to_fetch(seen: View<'_, MusterUpgrade>, role: Role) -> Option<&MusterRelease> {
    let offered = find_offered_release(seen, role);
    let Some(own) = &seen.own.progress else { return offered };

    if offered.is_some_and(|offered| *offered > own.release) {
        return offered;
    }
    (own.stage == MusterStage::Fetching).then_some(&own.release)
}

/// Holds back a machine that has not joined yet, until it has the Muster that all servers run. Its binary may be
/// years older, and not know the cluster's settings. `None` lets it join without the upgrade.
fn hold_newcomer_for_upgrade(seen: View<'_, MusterUpgrade>, must_upgrade: bool) -> Option<Hold<MusterStep>> {
    // A newcomer cannot identify voters, so it follows the rules for agents, whatever role it will take.
    let release = find_offered_release(seen, Role::Agent)?;
    let is_downgrade = release.compare_to_running_version().is_lt();
    let is_upgrade_blocked = seen.core.waits(Operation::UpgradeMuster).is_some()
        || find_wait_for_others(seen, Role::Agent, release).is_some();
    if is_downgrade || is_upgrade_blocked {
        return None;
    }

    let fetch = MusterStep::Fetch {
        release: Box::new(release.clone()),
        from: seen.other_servers().map(|claim| claim.address).collect(),
    };
    let own = seen.own.progress.as_ref();
    let step = match own {
        None => fetch,
        Some(own) if own.stage == MusterStage::Trial || own.release > *release => return None,
        Some(own) if own.release < *release => fetch,
        // This machine has begun with the very same release.
        Some(own) => match own.stage {
            // The last fetch has failed. Repeat it only if the machine cannot join without it.
            MusterStage::Fetching if must_upgrade => fetch,
            MusterStage::Ready => MusterStep::Try,
            _ => return None,
        },
    };

    let detail = format!("the cluster runs Muster {}", release.version);
    let why =
        Why::new(Rule::MusterUpgrade, detail, "this machine fetches it from the servers, and then joins");
    Some(Hold {
        note: own.and_then(report_progress),
        ..Hold::new(Phase::Joining, why, Some(step), WAITING_TICK)
    })
}

/// Explains an agent's wait for a silent server. No server reports that wait once all live ones have finished.
fn explain_wait_for_silent_server(seen: View<'_, MusterUpgrade>) -> Option<Why> {
    let release = &seen.other_servers().find_map(|claim| claim.restart.muster.as_ref())?.release;
    let is_new = seen.own.progress.as_ref().is_none_or(|own| own.release.number < release.number);
    if !is_new || !seen.other_servers().all(|claim| has_finished(claim, release)) {
        return None;
    }
    let name = &find_unfinished_server(seen, release)?.name;
    let detail =
        format!("the servers that answer have Muster {}, and {name} may still try it", release.version);
    Some(Why::new(
        Rule::MusterUpgrade,
        detail,
        format!("waits until {name} has it, or has been unreachable for 10 minutes"),
    ))
}

/// How the running binary was installed, which decides whether Muster may replace it with a release.
#[derive(Clone, Copy)]
pub enum Installed {
    /// The release has no binary for this architecture.
    OtherArchitecture,
    /// The release is installed already.
    Already,
    ByPackage,
    ReadOnly,
    ByHand,
    /// Installed by `muster up`.
    ByUp,
}

/// The progress after an attempt to fetch. Muster replaces only a binary that `muster up` installed, and never
/// with an older one.
pub fn progress_after_fetch(
    release: MusterRelease,
    installed: Installed,
    failure: Option<&str>,
) -> MusterProgress {
    const NO_CAUSE: &str = "";
    if release.compare_to_running_version().is_lt() {
        return release.into_progress(MusterStage::Done, NO_CAUSE);
    }

    let (stage, cause) = match installed {
        Installed::Already => (MusterStage::Done, NO_CAUSE),
        Installed::OtherArchitecture => {
            (MusterStage::Skipped, "the command named no file for this CPU architecture")
        }
        Installed::ByPackage => (MusterStage::Skipped, "a package owns the binary"),
        Installed::ReadOnly => (MusterStage::Skipped, "the binary is in a read-only image"),
        Installed::ByHand => (MusterStage::Skipped, "muster up did not install the binary"),
        Installed::ByUp => match failure {
            Some(cause) => (MusterStage::Fetching, cause),
            None => (MusterStage::Ready, NO_CAUSE),
        },
    };
    release.into_progress(stage, cause)
}

fn report_progress(own: &MusterProgress) -> Option<Why> {
    let (rule, next) = match own.stage {
        MusterStage::Fetching => {
            (Rule::MusterUpgrade, "it comes from the servers, over the TCP port of gossip")
        }
        MusterStage::Trial => (Rule::MusterUpgrade, "it is installed when it has served for a while"),
        MusterStage::Failed => (
            Rule::MusterUpgradeHalted,
            "the old binary runs again. Find the cause: journalctl -u muster. Then, on a server: muster upgrade muster FILE",
        ),
        MusterStage::Skipped => (Rule::MusterUpgradeSkipped, "upgrade this machine as you installed it"),
        MusterStage::Ready | MusterStage::Done | MusterStage::Unknown => return None,
    };
    Some(Why::new(rule, format!("Muster {own}"), next))
}

/// Asks for this machine's turn to restart Muster, once the release is fetched.
fn find_due_restart(seen: View<'_, MusterUpgrade>, role: Role) -> Option<Due<MusterStep>> {
    let own = seen.own.progress.as_ref().filter(|own| own.stage == MusterStage::Ready)?;
    Some(Due {
        operation: Operation::UpgradeMuster,
        rule: Rule::MusterUpgrade,
        detail: format!("Muster {own}"),
        fix: "Muster restarts with it; k3s keeps running",
        hold: find_wait_for_others(seen, role, &own.release)
            .or_else(|| wait_for_agent_slot(seen.shared(), role)),
        required_servers: RequiredServers::All,
        act: Some(MusterStep::Try),
    })
}

/// Why this machine may not try the release yet: it failed elsewhere, or a server does not have it.
fn find_wait_for_others(
    seen: View<'_, MusterUpgrade>,
    role: Role,
    release: &MusterRelease,
) -> Option<Cow<'static, str>> {
    // Servers ignore failures on agents, because a worker must not be able to hold the servers up.
    let mut relevant_peers = seen.live().filter(|claim| claim.role == Role::Server || claim.role == role);
    if let Some(claim) = relevant_peers.find(|claim| stage_of(claim, release) == Some(MusterStage::Failed)) {
        return Some(format!("stopped, because it failed on {}. See muster why there", claim.name).into());
    }
    let text = seen.other_servers().find_map(|claim| match stage_of(claim, release) {
        Some(MusterStage::Fetching) => Some(format!("waits until {} has fetched it", claim.name)),
        None => Some(format!("waits until {} knows it", claim.name)),
        Some(_) => None,
    });
    text.map(Cow::Owned)
}

/// The name of this machine or another server, if it is trying a new Muster now.
fn find_machine_on_trial(seen: View<'_, MusterUpgrade>) -> Option<&str> {
    let is_on_trial = |progress: &MusterProgress| progress.stage == MusterStage::Trial;
    if seen.own.progress.as_ref().is_some_and(is_on_trial) {
        return Some(&seen.node.name);
    }
    let server =
        seen.other_servers().find(|claim| claim.restart.muster.as_deref().is_some_and(is_on_trial))?;
    Some(&server.name)
}

#[cfg(test)]
pub(crate) mod tests;
