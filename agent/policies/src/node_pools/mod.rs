//! Keeps the labels and taints of all Nodes as the cluster's node pools describe them.
//!
//! The healer (the server that holds the Lease for repairs) changes the Nodes, because a kubelet may not edit its
//! taints. Each machine checks its own Node, so a setting that never arrives there is reported, whatever the
//! cause.

use std::time::Duration;

use muster_core::config::Settings;
use muster_core::config::compared::list_differing_parts;
use muster_core::config::pools::PoolSource;
use muster_core::decide::shared_settings;
use muster_core::feature::{Declaration, Feature, Guard, Retry, Situation, Step, View, Work};
use muster_core::footprint::{Field, Purpose, Write, patch};
use muster_core::types::labels::APPLIED;
use muster_core::types::{Instant, Rule, Why, zones};

/// How long a Node may differ unreported, because the healer of a large cluster lists the Nodes once a minute.
const REPORT_DELAY: Duration = Duration::from_secs(75);

const WRITES: &[Write] = &[Write {
    requests: &[patch(
        "nodes",
        "*",
        &[
            Field::Label(zones::LABEL),
            Field::ConfiguredLabels,
            Field::Annotation(APPLIED),
            Field::Spec("taints"),
        ],
    )],
    purpose: Purpose {
        why: "A kubelet may not set every label itself, and cannot change its taints. The annotation lists what Muster has set. The first write removes the taint `muster.internal/uninitialized:NoSchedule` from a new Node of a pool",
        stopped_by: "",
        how_to_undo: "Muster removes a label or taint when you remove its setting. The zone and the annotation go with their Node",
    },
}];

/// This feature's facts, which the code below reads as `seen.own`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodePools {
    /// The Nodes that need a change. Only the healer looks for them.
    pub outdated_nodes: Vec<String>,
    /// How this machine's Node differs from its settings.
    pub differences: Vec<String>,
    pub differs_since: Option<Instant>,
    /// The taints that this Node has with a weaker effect than configured, so that they evict or strand no pod.
    pub weakened_taints: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpdateNodes(pub Vec<String>);

impl Step for UpdateNodes {
    fn declare(&self) -> Declaration {
        Declaration {
            admission: None,
            guard: Guard::Healer,
            log: None,
            failure: Rule::NodeNotUpdated,
            // Rate-limited, because a webhook could undo each write.
            retry: Retry::AtMostEvery(Duration::from_secs(3)),
            writes: WRITES,
        }
    }

    fn is_same_work(&self, _: &Self) -> bool {
        true
    }
}

impl Feature for NodePools {
    const NAME: &str = "node_pools";
    const WRITES: &[Write] = WRITES;
    type Step = UpdateNodes;
    type Claim = ();

    fn recall(&mut self, earlier: &Self, seen: View<'_>) {
        self.differs_since =
            (!self.differences.is_empty()).then(|| earlier.differs_since.unwrap_or(seen.now));
    }

    fn plan(seen: View<'_, Self>, settings: &Settings, _: Situation<'_>) -> Work<UpdateNodes> {
        let has_cluster_settings = || shared_settings::explain_missing_settings(seen.shared()).is_none();
        let is_due = seen.manages_objects() && !seen.own.outdated_nodes.is_empty() && has_cluster_settings();
        let mut work = Work::default();
        if is_due {
            work.steps.push(UpdateNodes(seen.own.outdated_nodes.clone()));
        }

        // Report no differences until Muster has taken over a k3s that another installer has set up.
        if seen.record.pending_adoption_step().is_none() {
            work.why.extend(report_unknown_pool(seen, settings).or_else(|| report_difference(seen)));
            work.why.extend(report_weakened(seen));
        }
        work
    }
}

/// Whether this server's pools are the cluster's. If the cluster stores none, all servers must have the same in
/// their files (the part "labels" of their settings' digests). Until then, only new Nodes get labels and taints.
pub fn has_cluster_pools(seen: View<'_, NodePools>, settings: &Settings) -> bool {
    if settings.pools.source == PoolSource::Cluster {
        return true;
    }
    let Some(own) = shared_settings::own_revision(seen.shared()) else { return true };
    let is_worker = false;
    let mut others = seen.other_servers().filter_map(shared_settings::revision_of);

    seen.other_servers().count() + 1 >= seen.record.voters.len()
        && others
            .all(|other| !list_differing_parts(&own.digests, &other.digests, is_worker).contains(&"labels"))
}

fn report_unknown_pool(seen: View<'_, NodePools>, settings: &Settings) -> Option<Why> {
    let pool = settings.pool.as_ref()?;
    // An unknown pool is reported only while serving, because a new machine learns the pools when it joins.
    if settings.pools.find_named(pool).is_some() || !seen.core.serves() {
        return None;
    }

    let name = &seen.node.name;
    let known = settings.pools.list_names().join(", ");
    let known = if known.is_empty() { "none" } else { &known };
    let detail = format!("{name} names the pool {pool}, which does not exist. The cluster's pools: {known}");
    let next = format!(
        "correct `pool` on this machine. Or create the pool on a server: muster config set pools.{pool}.labels '[]'. \
         If an instance refresh adds the pool, wait for its end"
    );
    Some(Why::new(Rule::PoolUnknown, detail, next))
}

fn report_difference(seen: View<'_, NodePools>) -> Option<Why> {
    if seen.age(seen.own.differs_since) < REPORT_DELAY {
        return None;
    }
    let detail = format!("the Node {} {}", seen.node.name, seen.own.differences.join(", and "));
    let next = "a server sets labels and taints from the cluster's pools, so run muster why and muster config diff on \
                a server. Give machines that need other labels a pool: see docs/node-pools.md";
    Some(Why::new(Rule::NodeNotUpdated, detail, next))
}

fn report_weakened(seen: View<'_, NodePools>) -> Option<Why> {
    let taint = seen.own.weakened_taints.first()?;
    let name = &seen.node.name;
    let detail =
        format!("{name} has the taint {taint} with a weaker effect, because it would evict or strand pods");
    let next =
        "move its pods and local volumes away, or let the pods tolerate the taint. Muster then completes it";
    Some(Why::new(Rule::TaintWeakened, detail, next))
}

#[cfg(test)]
mod tests {
    use muster_core::config::revisions::{Progress, RevisionClaim};
    use muster_core::decide::testing::record;
    use muster_core::feature::Condition;

    use super::*;
    use crate::testing::{facts_of, healer, serving_situation, settings, view, view_of};

    fn list_rules(ours: &Settings, seconds_differing: u64) -> Vec<String> {
        let (mut seen, _) = healer(ours);
        seen.now = seen.now.max(Instant::from_secs(100));
        let since = seen.now - Duration::from_secs(seconds_differing);
        let facts = facts_of::<NodePools>(&mut seen);
        (facts.differences, facts.differs_since) = (vec!["lacks the label a=b".to_owned()], Some(since));

        NodePools::plan(view_of(&seen), ours, serving_situation())
            .why
            .iter()
            .map(|why| why.rule.to_string())
            .collect()
    }

    #[test]
    fn a_difference_is_reported_once_the_healer_has_had_its_time() {
        assert_eq!(list_rules(&settings(&[]), 74), [""; 0]);
        assert_eq!(list_rules(&settings(&[]), 75), [Rule::NodeNotUpdated.name()]);
    }

    fn claim(digest: &str, progress: Progress) -> RevisionClaim {
        RevisionClaim { digests: digest.repeat(8), progress, ..Default::default() }
    }

    #[test]
    fn a_healer_changes_nothing_while_it_is_behind() {
        let ours = settings(&[]);
        for (progress, updates) in [(Progress::Applied, true), (Progress::Receiving, false)] {
            let (mut seen, _) = healer(&ours);
            facts_of::<NodePools>(&mut seen).outdated_nodes = vec!["node4".to_owned()];
            let mut condition = Condition::default();
            condition.revision.claim = Some(claim("aaa", progress));
            let seen = View { condition: &condition, ..view_of::<NodePools>(&seen) };

            assert_eq!(!NodePools::plan(seen, &ours, serving_situation()).steps.is_empty(), updates);
        }
    }

    #[test]
    fn pools_from_files_are_the_clusters_only_if_every_server_has_them() {
        // `None` is a server that is unreachable.
        for (source, last_digest, expected) in [
            (PoolSource::OwnFiles, Some("aaa"), true),
            (PoolSource::OwnFiles, Some("bbb"), false),
            (PoolSource::OwnFiles, None, false),
            (PoolSource::Cluster, Some("bbb"), true),
            (PoolSource::Cluster, None, true),
        ] {
            let mut ours = settings(&[]);
            ours.pools.source = source;
            let (mut seen, _) = healer(&ours);
            record(&mut seen).voters =
                [1, 2, 3].map(|n: u8| (format!("node{n}"), [10, 0, 0, n].into())).into();
            for (peer, digest) in view(&mut seen).peers.values_mut().zip([Some("aaa"), last_digest]) {
                peer.live = digest.is_some();
                peer.claim_mut().restart.revision =
                    digest.map(|digest| Box::new(claim(digest, Progress::Applied)));
            }
            let mut condition = Condition::default();
            condition.revision.claim = Some(claim("aaa", Progress::Applied));
            let seen = View { condition: &condition, ..view_of::<NodePools>(&seen) };

            assert_eq!(has_cluster_pools(seen, &ours), expected, "{source:?} {last_digest:?}");
        }
    }

    #[test]
    fn a_pool_that_does_not_exist_is_reported_at_once() {
        let ours = Settings { pool: Some("gpi".to_owned()), ..settings(&[]) };
        assert_eq!(list_rules(&ours, 0), [Rule::PoolUnknown.name()]);
    }
}
