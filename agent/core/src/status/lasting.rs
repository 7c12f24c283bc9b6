//! Turns whatever lasts into notes of the status, so that it becomes a finding without a rule of its own. It also picks
//! the finding that this machine publishes, so that no other machine calls the cluster healthy meanwhile.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::Status;
use super::checks::{PATIENCE, SHARING_DELAY, Subject};
use super::findings::{FixedBy, list_findings_to_share};
use crate::gossip::{Role, SharedFinding};
use crate::types::{Instant, Phase, QueueEntry, ResolvedBy, Rule, Why, brief, listed};

/// How long a machine that serves may report an obstacle that has no severity and no limit of its own.
const OBSTACLE_LIMIT: Duration = Duration::from_secs(600);
/// The same for a wait for the turn, which comes late in a large cluster.
const TURN_LIMIT: Duration = Duration::from_secs(6 * 3_600);
const TURN_WAITS: [Rule; 5] =
    [Rule::K3sUpgrade, Rule::K3sUpgradeWaits, Rule::K3sSettingsChanged, Rule::RebootDue, Rule::SettingsMixed];
/// The findings about the servers already report these.
const REPORTED_OTHERWISE: [Rule; 2] = [Rule::NoSpare, Rule::ServersMissing];
/// How long the queue may stay the same. One machine's drain, reboot and trial take less time.
const QUEUE_LIMIT: Duration = Duration::from_secs(3_600);

/// Since when each key has been present in every update.
#[derive(Debug)]
struct Ages<K>(BTreeMap<K, Instant>);

impl<K> Default for Ages<K> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone> Ages<K> {
    /// Forgets all other keys, and returns these with their ages, in the same order.
    fn update(&mut self, now: Instant, keys: impl IntoIterator<Item = K>) -> Vec<(K, Duration)> {
        let earlier = std::mem::take(&mut self.0);
        let mut ages = Vec::new();
        for key in keys {
            let since = earlier.get(&key).copied().unwrap_or(now);
            self.0.insert(key.clone(), since);
            ages.push((key, now - since));
        }
        ages
    }
}

#[derive(Debug, Default)]
pub struct Lasting {
    failed_checks: Ages<Subject>,
    refused: Ages<IpAddr>,
    obstacles: Ages<Rule>,
    queue: Ages<Vec<QueueEntry>>,
    findings: Ages<SharedFinding>,
    shared: Option<SharedFinding>,
}

impl Lasting {
    /// Completes a status. `refused` has the machines that have just asked to join with a retired token.
    pub fn update(&mut self, now: Instant, status: &mut Status, refused: &[IpAddr]) {
        let mut notes = self.report_failed_checks(now, status);
        notes.extend(self.report_refused(now, status, refused));
        notes.extend(self.report_obstacles(now, status));
        notes.extend(self.report_stuck_queue(now, status));
        status.notes.extend(notes);

        let problems =
            list_findings_to_share(status).into_iter().filter(|one| one.fixed_by != FixedBy::Nobody);
        let problems = problems.map(|finding| SharedFinding {
            rule: finding.why.rule.into_owned(),
            needs_operator: finding.fixed_by == FixedBy::You,
        });
        let ages = self.findings.update(now, problems);
        let lasting = ages.iter().find(|(_, age)| *age >= SHARING_DELAY);
        // If one finding gives way to another, the cluster must not look healthy in between.
        let mildest = ages.last().filter(|_| self.shared.is_some());
        self.shared = lasting.or(mildest).map(|(finding, _)| finding.clone());
    }

    /// The most serious finding that has lasted, for this machine's claim.
    pub fn shared(&self) -> Option<SharedFinding> {
        self.shared.clone()
    }

    fn report_failed_checks(&mut self, now: Instant, status: &Status) -> Vec<Why> {
        let has_failed = |subject: &Subject| status.checks.get(subject).is_none_or(Result::is_err);
        let failed = list_subjects(status).iter().copied().filter(has_failed);
        let lasting = self.failed_checks.update(now, failed).into_iter().filter(|(_, age)| *age >= PATIENCE);
        lasting.map(|(subject, _)| describe_failed_check(status, subject)).collect()
    }

    fn report_refused(&mut self, now: Instant, status: &Status, refused: &[IpAddr]) -> Option<Why> {
        // Only servers hear every worker, and so know which machines have got the new token meanwhile.
        let is_outside = |address: &IpAddr| {
            status.node.role == Role::Server
                && !status.peers.iter().any(|peer| peer.live && peer.address == *address)
        };
        let ages = self.refused.update(now, refused.iter().copied().filter(is_outside));
        let lasting = ages.iter().filter(|(_, age)| *age >= PATIENCE);
        let addresses = Vec::from_iter(lasting.map(|(address, _)| address.to_string()));
        if addresses.is_empty() {
            return None;
        }

        let addresses = listed(&Vec::from_iter(addresses.iter().map(String::as_str)));
        let detail =
            format!("the cluster refuses {addresses}, which keeps asking to join with a retired token");
        let next = "give that machine the current token, and update the user-data or image that it comes from. If \
                    it must not join, switch it off or block its address";
        Some(Why::new(Rule::JoinRefused, detail, next))
    }

    /// A pause holds up work, so it resets these timers.
    fn report_obstacles(&mut self, now: Instant, status: &Status) -> Vec<Why> {
        let is_timed = status.phase == Phase::Serving && status.paused().is_none();
        let reasons = status.why.iter().filter(|_| is_timed);
        let rules =
            reasons.filter_map(|why| Rule::named(&why.rule)).filter(|rule| is_unrated_obstacle(*rule));

        let mut notes = Vec::new();
        for (rule, age) in self.obstacles.update(now, rules) {
            let limit = if TURN_WAITS.contains(&rule) { TURN_LIMIT } else { OBSTACLE_LIMIT };
            if age >= limit
                && let Some(why) = status.why.iter().find(|why| why.rule == rule)
            {
                notes.push(Why::new(
                    Rule::NoProgress,
                    describe_standstill(age, &why.detail),
                    why.next.clone(),
                ));
            }
        }
        notes.dedup();
        notes
    }

    fn report_stuck_queue(&mut self, now: Instant, status: &Status) -> Option<Why> {
        let is_timed = !status.queue.is_empty() && status.paused().is_none();
        let (queue, age) = self.queue.update(now, is_timed.then(|| status.queue.clone())).pop()?;
        let first = queue.first().filter(|_| age >= QUEUE_LIMIT)?;
        let next =
            "run muster why on the servers, and on the machines that are left: it says what they wait for";
        Some(Why::new(Rule::NoProgress, describe_standstill(age, &first.to_string()), next))
    }
}

/// What this machine must check. One that does not serve has a finding anyway.
fn list_subjects(status: &Status) -> &'static [Subject] {
    match status.node.role {
        _ if status.phase != Phase::Serving || status.only_watches() => &[],
        Role::Server => &[Subject::Nodes, Subject::Manifests, Subject::Volumes, Subject::Disk],
        Role::Agent => &[Subject::Disk],
        Role::Undecided | Role::Unknown => &[],
    }
}

fn describe_failed_check(status: &Status, subject: Subject) -> Why {
    let (failure, next) = match subject {
        Subject::Nodes => ("cannot list the Nodes", "check the API on this server: kubectl get nodes"),
        Subject::Manifests => (
            "cannot tell whether k3s has applied its manifests",
            "check server/manifests in k3s's data directory, and: kubectl -n kube-system get addons",
        ),
        Subject::Volumes => {
            ("cannot list the volumes", "check the API on this server: kubectl get pv,pvc -A")
        }
        Subject::Disk => ("cannot write to the disk of k3s's data", "check that disk: df -h, and dmesg"),
    };
    let cause = match status.checks.get(&subject) {
        Some(Err(cause)) => brief(cause),
        _ => "there is no answer".to_owned(),
    };
    Why::new(Rule::CheckFailed, format!("Muster {failure}: {cause}"), next)
}

/// Whether a rule may need an operator, while the table neither rates it nor limits it.
fn is_unrated_obstacle(rule: Rule) -> bool {
    rule.resolved_by() == ResolvedBy::Either
        && !rule.has_explicit_severity()
        && rule.limit().is_none()
        && !REPORTED_OTHERWISE.contains(&rule)
}

fn describe_standstill(age: Duration, what: &str) -> String {
    format!("nothing has changed for {} min: {what}", age.as_secs() / 60)
}

#[cfg(test)]
mod tests;
