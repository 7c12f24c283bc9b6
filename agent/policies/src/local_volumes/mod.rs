//! Protects local volumes, whose data is lost when their machine is terminated. In this file a "claim" is a
//! PersistentVolumeClaim, except for the type `Claim`, which is a peer's gossiped state. A machine "ends" when it
//! is being terminated.
//!
//! ```text
//!  servers list the claims  -->  and write them on each Node  -->  that machine saves them in its ledger
//! ```
//!
//! **A machine whose ledger lists a claim never tells its autoscaling group that it may go.** Claims that are
//! marked as expendable are not listed. The healer (the server that makes repairs) replaces them with empty ones
//! once their machine is gone. Muster copies no volumes.
//!
//! Node names are reused, so a server writes on each provisioned volume which instance holds it. A volume without
//! that annotation counts as lost if its Node is newer than the volume.
//!
//! A Node without a list proves nothing, because the listing may have failed. So a machine that ends waits until a
//! server has written its claims from a recent list, even if there are none.

mod lost;
pub mod rebind;
mod step;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{HealingMode, Settings};
use muster_core::decide::admission::Operation;
use muster_core::decide::heal::GoneProof;
use muster_core::feature::{Condition, Feature, Objection, Saved, Situation, View, Work};
use muster_core::footprint::Write;
use muster_core::gossip::{Ask, Claim, Departure, Role};
use muster_core::status::Status;
use muster_core::status::health::Subject;
use muster_core::types::labels::EXPENDABLE;
use muster_core::types::{Instance, Known, Phase, Rule, Why};
pub use step::VolumeStep;

/// After this time, a machine that still waits for the list of its claims needs an operator.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalVolumes {
    /// None on an agent, and while the list cannot be read.
    pub list: Option<Arc<ClaimList>>,
    /// The claims that are listed on this machine's Node.
    pub claims_on_own_node: Known<Vec<String>>,
    /// Whether this machine's Node was read, and has no list, not even an empty one.
    pub is_unconfirmed: bool,
}

impl Feature for LocalVolumes {
    const NAME: &str = "local_volumes";
    const WRITES: &[Write] = step::WRITES;
    type Step = VolumeStep;
    type Claim = ();

    fn plan(seen: View<'_, Self>, settings: &Settings, situation: Situation<'_>) -> Work<VolumeStep> {
        let is_healing_on = settings.healing.mode != HealingMode::Off;
        let step = if situation.manages_cluster { next_step(seen, is_healing_on) } else { None };
        Work { ledger_change: plan_ledger_update(seen, situation), ..Work::of(step) }
            .with_reasons(explain_withheld_consent(seen, situation.reasons))
    }

    fn show(seen: View<'_, Self>, status: &mut Status) {
        status.host.extend(list_warnings(seen));
        if seen.own.list.is_some() {
            status.checks.insert(Subject::Volumes, Ok(()));
        }
    }

    /// Reports the claims of each node, and the instances whose termination would let a claim be replaced.
    fn report_condition(&self, condition: &mut Condition) {
        condition.local_pvcs = self.list.as_deref().map(ClaimList::group_by_node);

        let claims = self.list.iter().flat_map(|list| &list.claims).filter(|claim| claim.is_expendable);
        let former = claims.filter_map(LocalClaim::find_former_instance);
        condition.instances_to_look_up.extend(former.filter(|former| !former.is_without_cloud()).cloned());
    }

    fn object_to_end(seen: View<'_, Self>, meanwhile: &str) -> Option<Objection> {
        if let Some(why) = object_for_own_claims(seen, meanwhile) {
            return Some(Objection::HasData(why));
        }
        object_for_unknown_claims(seen, meanwhile).map(Objection::MayHaveData)
    }
}

/// A claim whose volume only one machine can use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalClaim {
    /// As `namespace/name`.
    pub name: String,
    pub volume: String,
    /// The name of the machine's Node.
    pub node: String,
    /// Whether that Node exists.
    pub has_node: bool,
    pub is_expendable: bool,
    /// The instance that the volume names as its holder.
    pub holder: Option<Instance>,
    /// The instance that has the Node now. `None` for a volume that a user has created, because its disk may move.
    pub instance_of_node: Option<Instance>,
    /// The UID of that Node. Also `None` for a volume that a user has created.
    pub node_uid: Option<String>,
    /// Whether the volume names no holder, is older than its Node, and no pod has found its directory there.
    pub predates_node: bool,
    /// Whether its Node was declared destroyed, or has been silent for minutes.
    pub is_node_down: bool,
    /// Where the volume is on its node. None for the volume of a storage driver.
    pub directory: Option<String>,
    /// Whether the kubelet replaces a missing directory with an empty one.
    pub creates_directory: bool,
    /// Whether a pod waits because the directory does not exist.
    pub lacks_directory: bool,
}

impl LocalClaim {
    /// The volume's holder, if another instance has taken the name of its Node.
    pub fn find_former_instance(&self) -> Option<&Instance> {
        let holder = self.holder.as_ref()?;
        let current = self.instance_of_node.as_ref()?;
        current.is_other_than(holder).then_some(holder)
    }

    /// Whether the machine that holds the volume has a Node.
    pub fn is_machine_in_cluster(&self) -> bool {
        self.has_node && !self.predates_node && self.find_former_instance().is_none()
    }

    /// Whether its data is still in the cluster, and must not be lost.
    fn needs_protection(&self) -> bool {
        self.is_machine_in_cluster() && !self.is_expendable
    }
}

/// A `muster rebind` that has stopped halfway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InterruptedRebind {
    pub claim: String,
    /// The ConfigMap that holds the copy of the PersistentVolume.
    pub config_map: String,
}

/// A server's list of the cluster's local claims.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClaimList {
    pub claims: Vec<LocalClaim>,
    /// The claims that are not expendable, and whose replicas are all on the cluster's own disks.
    pub replicated: Vec<String>,
    /// The claims that are listed on each Node. An empty list confirms that a machine that ends has none.
    pub listed_on_nodes: BTreeMap<String, Vec<String>>,
    pub interrupted: Vec<InterruptedRebind>,
    /// Whether it was read while a machine ends, and so is only seconds old.
    pub is_recent: bool,
}

impl ClaimList {
    /// The claims that would be lost with each node.
    fn group_by_node(&self) -> BTreeMap<String, Vec<String>> {
        let mut by_node: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for claim in self.claims.iter().filter(|claim| claim.needs_protection()) {
            by_node.entry(claim.node.clone()).or_default().push(claim.name.clone());
        }
        by_node
    }

    /// Outside a cloud, a Node has no instance by which to recognise a reused name. This makes one up from the
    /// machine's identity, if exactly one live machine has the Node's name. `live` includes this machine.
    #[must_use]
    pub fn with_substitute_instances(mut self, live: &[&Claim]) -> Self {
        for claim in self.claims.iter_mut().filter(|claim| claim.instance_of_node.is_none()) {
            let mut namesakes = live.iter().filter(|machine| machine.name == claim.node);
            if let Some(machine) = namesakes.next()
                && namesakes.next().is_none()
                && let Some(uid) = &claim.node_uid
                && machine.phase == Phase::Serving
                && machine.instance.is_none()
            {
                claim.instance_of_node = Some(Instance::without_cloud(machine.owner.short(), uid));
            }
        }
        self
    }
}

/// The claims that would be lost with this machine. None in an autoscaling group's warm pool, which keeps the disk.
pub fn list_own_claims(seen: View<'_, LocalVolumes>) -> &[String] {
    if seen.discovery.group.in_warm_pool {
        return &[];
    }
    match seen.own.claims_on_own_node.yes() {
        Some(claims) if seen.record.is_member() => claims,
        _ => &seen.record.local_claims,
    }
}

/// Whether this machine ends, and does not know whether claims would be lost with it.
fn are_claims_unknown(seen: View<'_, LocalVolumes>) -> bool {
    if seen.requests.notice.is_none() || seen.discovery.group.in_warm_pool {
        return false;
    }
    // The ledger has the last answer, for the times when the Node cannot be read.
    let were_unknown = seen.record.are_claims_unknown;
    if !seen.record.is_member() {
        return were_unknown;
    }

    let is_node_readable = seen.own.claims_on_own_node.yes().is_some();
    let lacks_list = if is_node_readable { seen.own.is_unconfirmed } else { were_unknown };
    let is_in_cloud = seen.instances.own.is_some();
    if !lacks_list || !is_in_cloud {
        return false;
    }

    // Running out of time confirms nothing, so claims that were unknown stay unknown.
    if were_unknown && seen.core.is_short_of_time() {
        return true;
    }
    // Otherwise a missing list matters only while the machine can wait for it. It cannot if an operator has ordered
    // it to go, or if the whole cluster ends.
    seen.core.can_wait_for_pods()
}

/// Saves the claims, because the machine cannot read its Node after it has left.
fn plan_ledger_update(seen: View<'_, LocalVolumes>, situation: Situation<'_>) -> Option<Saved> {
    // An operator who takes this machine out was shown its volumes by the command, and has accepted the loss.
    let is_loss_accepted = situation.discarded_by == Some(Rule::Leaving) && !seen.core.is_unattended();
    let claims = if is_loss_accepted {
        Vec::new()
    } else if seen.record.is_member() {
        seen.own.claims_on_own_node.yes()?.clone()
    } else {
        return None;
    };
    let are_unknown = are_claims_unknown(seen);

    let has_changed = seen.record.local_claims != claims || seen.record.are_claims_unknown != are_unknown;
    has_changed.then_some(Saved::LocalClaims { claims, are_unknown })
}

/// Whether a machine is going down unasked, so that the servers must notice a changed claim within seconds.
pub fn is_urgent(seen: View<'_, LocalVolumes>) -> bool {
    let is_involuntary = |departure: Departure| departure != Departure::Requested;

    seen.requests.notice.is_some()
        || seen.live_members().any(|peer| peer.departure.is_some_and(is_involuntary))
}

/// A server's next step. Every server writes claims on Nodes, because the healer may run a Muster that does not.
fn next_step(seen: View<'_, LocalVolumes>, is_healing_on: bool) -> Option<VolumeStep> {
    let list = seen.own.list.as_ref()?;

    plan_node_list_update(seen, list)
        .or_else(|| plan_claim_replacement(seen, list, is_healing_on))
        .or_else(|| plan_holder_annotation(list))
}

fn plan_claim_replacement(
    seen: View<'_, LocalVolumes>,
    list: &ClaimList,
    is_healing_on: bool,
) -> Option<VolumeStep> {
    let may_replace = is_healing_on && seen.core.is_healer() && seen.core.waits(Operation::Heal).is_none();
    if !may_replace {
        return None;
    }
    list_stranded(seen, list).find_map(|claim| {
        let proof = prove_loss(seen, claim)?;
        Some(VolumeStep::ReplaceClaim { claim: claim.name.clone(), volume: claim.volume.clone(), by: proof })
    })
}

/// Proof that an expendable claim's machine is gone, which allows replacing the claim.
fn prove_loss(seen: View<'_, LocalVolumes>, claim: &LocalClaim) -> Option<GoneProof> {
    if !claim.is_expendable || claim.is_machine_in_cluster() {
        return None;
    }
    match claim.find_former_instance() {
        // The machine's cloud must confirm that it is terminated.
        Some(former) if !former.is_without_cloud() => GoneProof::of_instance(seen.instances, former),
        _ => Some(GoneProof::of_deleted_node()),
    }
}

/// Writes the instance on a volume that names none, or whose machine has only now been identified by its cloud.
fn plan_holder_annotation(list: &ClaimList) -> Option<VolumeStep> {
    list.claims.iter().filter(|claim| !claim.predates_node).find_map(|claim| {
        let instance = claim.instance_of_node.clone()?;
        let has_gained_cloud = |holder: &Instance| holder.is_without_cloud() && !instance.is_without_cloud();

        let is_due = claim.holder.as_ref().is_none_or(has_gained_cloud);
        is_due.then(|| VolumeStep::RecordVolumeInstance { volume: claim.volume.clone(), instance })
    })
}

/// Writes or removes the list of claims on the first Node that does not have the wanted one.
fn plan_node_list_update(seen: View<'_, LocalVolumes>, list: &ClaimList) -> Option<VolumeStep> {
    let actual = &list.listed_on_nodes;
    let wanted = build_wanted_node_lists(seen, list);

    let all_nodes = actual.keys().chain(wanted.keys());
    let node = all_nodes.filter(|node| actual.get(*node) != wanted.get(*node)).min()?;
    Some(VolumeStep::RecordClaims { node: node.clone(), claims: wanted.get(node).cloned() })
}

/// The claims that should be listed on each Node. A Node that is not in the map should have no list.
fn build_wanted_node_lists(seen: View<'_, LocalVolumes>, list: &ClaimList) -> BTreeMap<String, Vec<String>> {
    let mut wanted = list.group_by_node();
    // Only an autoscaling group asks a machine whether it may go. So outside a cloud, a Node gets a list only if it
    // has one already, or if its machine ends.
    if seen.instances.own.is_none() {
        wanted.retain(|node, _| list.listed_on_nodes.contains_key(node) || is_ending(seen, node));
    }

    // An empty list confirms to a machine that ends that it may go. So such a machine keeps a list that it has.
    for node in list.listed_on_nodes.keys().filter(|node| is_ending(seen, node)) {
        wanted.entry(node.clone()).or_default();
    }
    // A new confirmation needs a recent reading of the cluster's claims.
    if list.is_recent {
        for node in list_waiting_machines(seen) {
            wanted.entry(node.to_owned()).or_default();
        }
    }
    wanted
}

fn is_ending(seen: View<'_, LocalVolumes>, node: &str) -> bool {
    if node == seen.node.name {
        return seen.requests.notice.is_some();
    }
    seen.heard().any(|peer| peer.name == node && peer.ending)
}

/// The members that wait for a list: they have a termination notice, and still have their Node.
fn list_waiting_machines(seen: View<'_, LocalVolumes>) -> Vec<&str> {
    let waits = |peer: &&Claim| {
        peer.ending && peer.instance.is_some() && peer.ready.is_some() && peer.asks() != Some(Ask::Leaving)
    };
    let mut names: Vec<&str> = seen.live_members().filter(waits).map(|peer| &*peer.name).collect();
    if are_claims_unknown(seen) {
        names.push(&seen.node.name);
    }
    names
}

/// The claims whose machine is gone. A live member whose Node was deleted is not gone, because it registers again.
fn list_stranded<'a>(
    seen: View<'a, LocalVolumes>,
    list: &'a ClaimList,
) -> impl Iterator<Item = &'a LocalClaim> {
    let has_left = |peer: &Claim| peer.role == Role::Undecided && peer.is_departing();
    let is_present = move |name: &str| {
        name == seen.node.name || seen.live().any(|peer| peer.name == name && !has_left(peer))
    };
    let will_register_again = move |claim: &LocalClaim| !claim.has_node && is_present(&claim.node);

    list.claims.iter().filter(move |claim| !claim.is_machine_in_cluster() && !will_register_again(claim))
}

fn describe_volumes<'a>(mut claims: impl Iterator<Item = &'a str>) -> Option<String> {
    let first = claims.next()?;

    Some(match claims.count() {
        0 => format!("the volume of the claim {first}"),
        more => format!("the volume of the claim {first}, like {more} more,"),
    })
}

fn expendable_command(claim: &str) -> String {
    format!("kubectl annotate pvc -n {} {EXPENDABLE}=true", claim.replacen('/', " ", 1))
}

/// Objects to this machine's termination because it has volumes. `meanwhile` says what the machine does meanwhile.
fn object_for_own_claims(seen: View<'_, LocalVolumes>, meanwhile: &str) -> Option<Why> {
    let claims = list_own_claims(seen);
    let subject = describe_volumes(claims.iter().map(String::as_str))?;
    let detail = format!("{subject} is on its own disk");

    let has_api = seen.core.serves() || seen.other_servers().any(|server| server.serves());
    let next = if seen.record.is_member() && has_api {
        let first = claims.first()?;
        let command = expendable_command(first);
        format!("{meanwhile}. Copy the data, and delete the claim. If the data may be lost: {command}")
    } else {
        format!("{meanwhile}. Copy the data from this disk. Then terminate the machine in your cloud")
    };
    Some(Why::new(Rule::LeaveRefused, detail, next))
}

/// Why this machine waits for the list of its claims. `meanwhile` is what it does meanwhile.
fn object_for_unknown_claims(seen: View<'_, LocalVolumes>, meanwhile: &str) -> Option<Why> {
    if !are_claims_unknown(seen) {
        return None;
    }

    let detail = "no server has confirmed that its disk holds no volume";
    if !seen.record.is_member() {
        let next =
            format!("{meanwhile}. Look for volumes on this disk. Then terminate the machine in your cloud");
        return Some(Why::new(Rule::LeaveRefused, detail, next));
    }
    if seen.core.departing_for() < CONFIRMATION_TIMEOUT {
        return Some(Why::new(Rule::LeavingWaits, detail, format!("{detail}, so {meanwhile}")));
    }

    let next = format!(
        "{meanwhile}. The servers need an answer to kubectl get pv. To let it go: muster remove {} --ignore-budgets",
        seen.node.name
    );
    Some(Why::new(Rule::LeaveRefused, detail, next))
}

/// Explains that volumes keep this machine from agreeing to its termination, unless `reasons` already says so.
fn explain_withheld_consent(seen: View<'_, LocalVolumes>, reasons: &[Why]) -> Option<Why> {
    if seen.requests.notice.is_none() || !seen.core.is_unattended() {
        return None;
    }
    let meanwhile = "it does not tell its group that it may go";
    let why = match object_for_own_claims(seen, meanwhile) {
        Some(why) => why,
        // While the machine is a member, the reason for its delayed departure already covers the missing list.
        None if seen.record.is_member() => return None,
        None => object_for_unknown_claims(seen, meanwhile)?,
    };

    let is_reported = reasons.iter().any(|reason| reason.detail.ends_with(&*why.detail));
    (!is_reported).then_some(why)
}

/// Warns of the claims that an autoscaling group could destroy, and of those that are lost.
fn list_warnings(seen: View<'_, LocalVolumes>) -> Vec<Why> {
    let Some(list) = &seen.own.list else { return Vec::new() };

    let mut warnings = Vec::new();
    let is_in_group = seen.discovery.group.has_lifecycle || seen.discovery.group_max.is_some();
    if is_in_group {
        let at_risk: Vec<&LocalClaim> = list.claims.iter().filter(|claim| claim.needs_protection()).collect();
        warnings.extend(warn_of_risk(&at_risk).or_else(|| warn_of_replicas(&list.replicated)));
    }
    warnings.extend(lost::report_lost_claims(seen, list));
    warnings
}

fn warn_of_replicas(claims: &[String]) -> Option<Why> {
    let first = claims.first()?;
    let subject = describe_volumes(claims.iter().map(String::as_str))?;

    let detail = format!("{subject} has all its replicas on machines that their group may delete together");
    let next = format!(
        "use a cloud's storage driver. If you have backups of the data: {}",
        expendable_command(first)
    );
    Some(Why::new(Rule::VolumeLocal, detail, next))
}

fn warn_of_risk(claims: &[&LocalClaim]) -> Option<Why> {
    let first = claims.first()?;
    let subject = describe_volumes(claims.iter().map(|claim| &*claim.name))?;

    let detail = format!("{subject} is on a machine's own disk ({}), which its group may delete", first.node);
    let next =
        format!("use a cloud's storage driver. If the data may be lost: {}", expendable_command(&first.name));
    Some(Why::new(Rule::VolumeLocal, detail, next))
}

#[cfg(test)]
mod tests;
