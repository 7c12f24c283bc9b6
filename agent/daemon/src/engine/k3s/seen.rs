//! Converts the probed facts about the local k3s into `K3sSeen`, the input of the decisions.

use muster_core::decide::gate::{explain_last_refusal, may_start};
use muster_core::decide::{Binary, HostSeen, K3sSeen, UnitSeen};
use muster_core::k3s::facts::{ForeignKind, UNREADABLE};
use muster_core::k3s::fault::K3sFault;
use muster_core::k3s::gate::GateLedger;
use muster_core::ledger::{Data, Record};
use muster_core::types::{Datastore, Instant, Known, MemberSeen, Rule, Why, url_host};
use muster_k3s::Paths;
use muster_k3s::config::started::Started;
use muster_k3s::config::unreadable;
use muster_k3s::facts::{K3sFacts, ListedMember};
use muster_k3s::probe::gate_facts;
use muster_k3s::service::logtext::JournalFinding;
use muster_kube::NodeInfo;
use muster_sys::edge::fs::any_there;
use muster_sys::edge::systemd::UnitState;

use super::K3s;

impl K3s {
    /// Collects the results of a finished repair or fetch, and returns the facts for this tick.
    pub fn seen(&mut self, now: Instant, record: &Record) -> K3sSeen {
        self.runtime_repair.collect_result();
        let binary = self.fetch.binary(now);
        let Some(facts) = self.facts() else { return K3sSeen { binary, ..K3sSeen::default() } };
        let mut seen = to_k3s_seen(facts, binary);
        seen.stopped_by_hand = self.last_run.is_stopped_by_hand();
        seen.damage = self.damage(now);
        seen.missing_mount = self.missing_mount.clone();
        seen.data_replaced = self.last_run.is_data_replaced();
        // Decisions compare CAs with the birth certificate, which names the cluster's first CA. So a rotated CA is
        // mapped back to that one, using the cluster's permanent record.
        if let Some(permanent) = self.permanent() {
            seen.disk_ca = seen.disk_ca.map(|ca| permanent.to_first_ca(ca));
            seen.served_ca = seen.served_ca.map(|ca| permanent.to_first_ca(ca));
        }
        // No server has run here yet, so a CA alone is not server data: an operator may have placed it.
        if matches!(record.data, Data::None | Data::Joining { .. }) {
            seen.server_data = facts.has_run_server();
        }
        let node = facts.endpoints.yes().and_then(|endpoints| endpoints.node.yes());
        seen.not_ready = node.and_then(|node| node.not_ready_message.clone());

        // These faults are listed before those that the probe has found.
        let mut faults = Vec::new();
        if seen.ready != Known::Yes(true) {
            faults.extend(unreadable::list_k3s_faults(&self.paths).into_iter().map(K3sFault::Unreadable));
        }
        faults.extend(find_gate_refusal(facts, record, &self.paths).map(K3sFault::Gated));
        faults.extend(node.and_then(|node| find_missing_cni(&self.settings.flannel_backend, node)));
        faults.append(&mut seen.faults);
        seen.faults = faults;
        seen
    }

    /// Adds a k3s that Muster does not manage to the host's blocking faults.
    pub(crate) fn report_foreign_k3s(&self, record: &Record, host: &mut HostSeen) {
        if record.data != Data::None || !host.blocks_all.is_empty() {
            return;
        }
        let found = self.facts().and_then(K3sFacts::describe_foreign_k3s);
        let next = "do not stop it and do not move its data: a cluster may depend on it. To adopt that \
            cluster: muster adopt. Or do not run Muster on this machine (systemctl disable --now \
            muster), or move its workloads away first and then remove it with k3s-uninstall.sh";
        host.blocks_all.extend(found.map(|signs| Why::new(Rule::ForeignK3s, signs, next)));
    }
}

/// The fault of a Node that is not Ready because flannel is off and no other CNI plugin is installed.
fn find_missing_cni(backend: &str, node: &NodeInfo) -> Option<K3sFault> {
    let lacks_plugin =
        node.not_ready_message.as_ref().is_some_and(|reason| reason.contains("cni plugin not initialized"));
    (backend == "none" && lacks_plugin).then_some(K3sFault::NoNetworkPlugin)
}

pub(crate) fn to_member_seen(member: &ListedMember) -> MemberSeen {
    MemberSeen {
        node: match member.datastore {
            Datastore::Etcd => member.node_name().to_owned(),
            Datastore::Database => member.name.clone(),
        },
        learner: member.is_learner,
        address: member.peer_urls.iter().find_map(|url| url_host(url).parse().ok()),
        datastore: member.datastore,
    }
}

fn to_unit_seen(state: &Known<UnitState>) -> Known<UnitSeen> {
    let seen = |state: &UnitState| match state.active.as_str() {
        // systemd calls a unit "activating" while the gate holds it back.
        "activating" if state.is_down() => UnitSeen::Inactive,
        "active" | "reloading" => UnitSeen::Active,
        "activating" | "deactivating" => UnitSeen::Starting,
        "failed" => UnitSeen::Failed,
        _ => UnitSeen::Inactive,
    };
    // A unit that is not installed does not run.
    state.as_ref().map(seen).or_else(|| Known::Yes(UnitSeen::Inactive))
}

fn to_k3s_seen(facts: &K3sFacts, binary: Binary) -> K3sSeen {
    let disk = &facts.disk;
    let healthy = facts.endpoints.as_ref().and_then(|endpoints| endpoints.etcd_healthy.clone());
    let members = facts.endpoints.as_ref().and_then(|endpoints| endpoints.members.as_ref());
    // A voter must be both listed as one and healthy, because a learner's etcd also calls itself healthy, and a
    // voter without a quorum is still listed.
    let voter = match (facts.voter(), healthy) {
        // A cluster on a database has no voters: a server that reaches the database serves.
        (_, healthy) if facts.datastore() == Datastore::Database => healthy,
        (Known::Yes(true), Known::Yes(true)) => Known::Yes(true),
        (Known::Yes(false), _) | (_, Known::Yes(false)) => Known::Yes(false),
        (Known::Unknown(unread), _) | (_, Known::Unknown(unread)) => Known::Unknown(unread),
        _ => Known::Absent,
    };
    // A configuration file that Muster did not write counts as absent. An unreadable file stays unknown.
    let config = facts
        .config
        .as_ref()
        .and_then(|config| if config.by_muster { Known::Yes(config) } else { Known::Absent });
    K3sSeen {
        binary,
        server_unit: to_unit_seen(&facts.server_unit),
        agent_unit: to_unit_seen(&facts.agent_unit),
        server_data: any_there([disk.wal.clone(), disk.sqlite.clone(), disk.ca.as_ref().map(drop)]),
        agent_data: disk.kubelet_certificate.clone(),
        disk_ca: disk.ca.clone(),
        served_ca: facts.endpoints.as_ref().and_then(|endpoints| endpoints.ca.clone()),
        voter,
        members: members.map(|list| list.iter().map(to_member_seen).collect()),
        api: facts.api_ready(),
        ready: facts.node_ready(),
        configuration: config.as_ref().map(drop),
        configured_server: config.and_then(|config| {
            let address = config.server.as_deref().and_then(|url| url_host(url).parse().ok());
            address.map_or(Known::Absent, Known::Yes)
        }),
        faults: list_faults(facts),
        learner: facts.endpoints.yes().and_then(|endpoints| endpoints.learner),
        ..K3sSeen::default()
    }
}

/// Why the gate refused the last start. The gate's rule is evaluated again here, so that the status can show it.
fn find_gate_refusal(facts: &K3sFacts, record: &Record, paths: &Paths) -> Option<Why> {
    let ledger = GateLedger::of(record);
    let role = ledger.role?;
    if !facts.unit(role).yes().is_some_and(|unit| unit.was_refused_by_gate() && unit.is_down()) {
        return None;
    }
    let verdict = may_start(role, &gate_facts(paths, Known::Yes(ledger)), &paths.data_dir);
    Some(explain_last_refusal(verdict))
}

/// The warning for a k3s that runs without a record of its start. The gate writes that record.
pub(super) fn warn_of_unrecorded_start(unit: &Known<UnitState>, paths: &Paths) -> Option<Why> {
    if unit.yes()?.is_at_gate() { None } else { Started::warn_if_missing(paths) }
}

/// Warns of variables in k3s's environment files that have no effect, because Muster decides them.
pub(super) fn warn_of_ignored_variables(facts: &K3sFacts) -> impl Iterator<Item = Why> + '_ {
    let files = facts.foreign.yes().into_iter().flatten();
    files.filter(|file| file.kind == ForeignKind::Environment).map(|file| {
        Why::new(
            Rule::K3sVariableIgnored,
            format!("{} sets {}, which has no effect", file.path.display(), file.keys.join(", ")),
            "Muster decides it; remove the line, or set the key of that name in muster.toml",
        )
    })
}

/// The faults of k3s: configuration files that Muster did not write, then findings from its log, the newest first.
fn list_faults(facts: &K3sFacts) -> Vec<K3sFault> {
    // With an external database, k3s logs that it has no etcd whenever it is asked for members. That is no fault.
    let is_fault = |finding: &&JournalFinding| match facts.datastore() {
        Datastore::Etcd => true,
        Datastore::Database => finding.pattern.rule != Rule::K3sNotEtcd,
    };
    // The configuration is moved aside with the data, so without one the log is about a k3s that is gone.
    let findings = if facts.config.is_absent() { None } else { facts.findings.yes() };
    let logged = findings.into_iter().flatten().filter(is_fault).rev();
    let logged = logged.map(|finding| K3sFault::Logged(finding.pattern.rule, finding.line.clone()));
    let foreign = facts.foreign.yes().into_iter().flatten();
    // Unreadable files and environment files are reported separately.
    let foreign = foreign.filter(|file| file.keys != [UNREADABLE] && file.kind != ForeignKind::Environment);
    foreign.cloned().map(K3sFault::Foreign).chain(logged).collect()
}

#[cfg(test)]
mod tests {
    use muster_core::decide::Learner;
    use muster_core::decide::testing::{address, etcd_voter};
    use muster_core::founding::testing::certificate;
    use muster_core::k3s::K3sRole;
    use muster_core::k3s::facts::{ConfigFile, ForeignConfigFile};
    use muster_core::types::NodeReady;
    use muster_k3s::probe::server_as_member;
    use muster_k3s::service::logtext::PATTERNS;

    use super::*;
    use crate::engine::k3s::testing::{build_facts, build_unit, endpoints_of, node_of, set_ready};
    use crate::engine::testing::{put_file, with_engine};

    fn node(address: &str) -> NodeInfo {
        NodeInfo {
            name: "node3".into(),
            ready: Known::Yes(NodeReady::Ready),
            roles: vec!["control-plane".into()],
            addresses: vec![address.into()],
            ..NodeInfo::default()
        }
    }

    #[test]
    fn who_brings_a_network_plug_in_is_told_when_to_install_it() {
        let waits = NodeInfo {
            not_ready_message: Some("network not ready: cni plugin not initialized".into()),
            ..node("10.0.0.3")
        };
        let why = find_missing_cni("none", &waits).unwrap().why();
        assert!(why.rule == Rule::NetworkPluginMissing && why.next.contains("kubectl works"), "{why:?}");
        assert_eq!(find_missing_cni("vxlan", &waits), None, "flannel is on its way");
        assert_eq!(find_missing_cni("none", &node("10.0.0.3")), None);
    }

    #[test]
    fn the_record_of_a_first_start_is_missed_only_after_the_gate() {
        let root = tempfile::tempdir().unwrap();
        let warning = |sub: &str| {
            let unit = UnitState { active: "activating".into(), sub: sub.into(), ..UnitState::default() };
            warn_of_unrecorded_start(&Known::Yes(unit), &Paths::under(root.path()))
        };
        assert_eq!(warning("condition"), None);
        assert!(warning("start").is_some_and(|why| why.detail.contains("k3s-started.json")));
    }

    #[test]
    fn a_server_on_a_database_is_found_at_its_address_in_either_family() {
        for address in ["10.0.0.3", "fd00::3"] {
            let seen = to_member_seen(&server_as_member(&node(address)));
            assert_eq!((&*seen.node, seen.address), ("node3", address.parse().ok()));
        }
    }

    fn build_finding(rule: Rule) -> JournalFinding {
        let pattern = PATTERNS.iter().find(|pattern| pattern.rule == rule).unwrap();
        JournalFinding { pattern, line: "a line".into(), times: 1 }
    }

    fn build_foreign(kind: ForeignKind, key: &str) -> ForeignConfigFile {
        ForeignConfigFile { kind, path: "/etc/file".into(), keys: vec![key.into()] }
    }

    #[test]
    fn every_probed_fact_reaches_the_decisions() {
        let learner = Some(Learner { member: 1, runtime_is_up: true, has_crashed: false });
        let mut facts = build_facts();
        endpoints_of(&mut facts).learner = learner;
        facts.findings = Known::Yes(vec![build_finding(Rule::K3sProxy)]);

        let ca = Known::Yes(certificate(2).ca_hash.clone());
        let expected = K3sSeen {
            binary: Binary::Ready,
            server_unit: Known::Yes(UnitSeen::Active),
            agent_unit: Known::Yes(UnitSeen::Inactive),
            server_data: Known::Yes(()),
            agent_data: Known::Yes(()),
            disk_ca: ca.clone(),
            served_ca: ca,
            voter: Known::Yes(true),
            members: Known::Yes(vec![etcd_voter(1)]),
            api: Known::Yes(true),
            ready: Known::Yes(true),
            configuration: Known::Yes(()),
            configured_server: Known::Yes(address(2)),
            faults: vec![K3sFault::Logged(Rule::K3sProxy, "a line".into())],
            learner,
            ..K3sSeen::default()
        };
        assert_eq!(to_k3s_seen(&facts, Binary::Ready), expected);
    }

    #[test]
    fn a_configuration_of_somebody_else_counts_as_absent() {
        let mut facts = build_facts();
        facts.config = facts.config.map(|config| ConfigFile { by_muster: false, ..config });
        let seen = to_k3s_seen(&facts, Binary::Ready);
        assert!(seen.configuration.is_absent() && seen.configured_server.is_absent());
    }

    #[test]
    fn a_server_votes_only_if_it_is_listed_as_a_voter_and_healthy() {
        let (yes, no, unknown) = (Known::Yes(true), Known::Yes(false), Known::unknown("etcd", "no answer"));
        for (datastore, is_learner, healthy, votes) in [
            (Datastore::Etcd, true, &yes, &no),
            (Datastore::Etcd, true, &unknown, &no),
            (Datastore::Etcd, false, &no, &no),
            (Datastore::Etcd, false, &unknown, &unknown),
            (Datastore::Etcd, false, &Known::Absent, &Known::Absent),
            (Datastore::Database, true, &yes, &yes),
        ] {
            let mut facts = build_facts();
            facts.config = Known::Yes(ConfigFile { datastore, ..ConfigFile::default() });
            let endpoints = endpoints_of(&mut facts);
            let member = ListedMember { is_learner, ..endpoints.members.yes().unwrap()[0].clone() };
            endpoints.members = Known::Yes(vec![member]);
            endpoints.etcd_healthy = healthy.clone();
            assert_eq!(to_k3s_seen(&facts, Binary::Ready).voter, *votes, "{is_learner}, {healthy:?}");
        }
    }

    fn hold_at_gate(active: &str, sub: &str) -> Known<UnitState> {
        build_unit(active).map(|unit| UnitState { sub: sub.into(), result: "exec-condition".into(), ..unit })
    }

    #[test]
    fn a_unit_that_the_gate_holds_back_is_not_starting() {
        for (unit, seen) in [
            (hold_at_gate("activating", "auto-restart"), UnitSeen::Inactive),
            (build_unit("activating"), UnitSeen::Starting),
            (build_unit("deactivating"), UnitSeen::Starting),
            (build_unit("reloading"), UnitSeen::Active),
            (build_unit("failed"), UnitSeen::Failed),
            (build_unit("inactive"), UnitSeen::Inactive),
        ] {
            assert_eq!(to_unit_seen(&unit), Known::Yes(seen), "{unit:?}");
        }
    }

    #[test]
    fn foreign_files_come_before_the_log_whose_newest_line_comes_first() {
        let drop_in = build_foreign(ForeignKind::ConfigDropIn, "server");
        let mut facts = build_facts();
        facts.foreign = Known::Yes(vec![
            build_foreign(ForeignKind::ConfigDropIn, UNREADABLE),
            build_foreign(ForeignKind::Environment, "K3S_URL"),
            drop_in.clone(),
        ]);
        facts.findings = Known::Yes([Rule::K3sProxy, Rule::K3sNotEtcd].map(build_finding).into());
        let foreign = || K3sFault::Foreign(drop_in.clone());
        let logged = |rule| K3sFault::Logged(rule, "a line".into());
        assert_eq!(list_faults(&facts), [foreign(), logged(Rule::K3sNotEtcd), logged(Rule::K3sProxy)]);

        let ignored = Vec::from_iter(warn_of_ignored_variables(&facts).map(|why| why.detail));
        assert_eq!(ignored, ["/etc/file sets K3S_URL, which has no effect"]);

        facts.config = Known::Yes(ConfigFile { datastore: Datastore::Database, ..ConfigFile::default() });
        assert_eq!(list_faults(&facts), [foreign(), logged(Rule::K3sProxy)]);
        facts.config = Known::Absent;
        assert_eq!(list_faults(&facts), [foreign()]);
    }

    #[test]
    fn the_gate_is_blamed_only_while_its_refusal_keeps_k3s_down() {
        with_engine(async |real, seen| {
            for (unit, is_blamed) in [
                (hold_at_gate("inactive", "dead"), true),
                (hold_at_gate("activating", "start"), false),
                (build_unit("inactive"), false),
            ] {
                real.k3s.assume_probe(|facts| facts.server_unit = unit);
                let faults = real.k3s.seen(seen.now, &seen.record).faults;
                assert_eq!(matches!(faults[..], [K3sFault::Gated(_)]), is_blamed, "{faults:?}");
            }
        });
    }

    #[test]
    fn a_file_that_does_not_parse_is_a_fault_only_while_k3s_is_not_ready() {
        with_engine(async |real, seen| {
            put_file(real.k3s.paths.config_dir().join("config.yaml.d/10.yaml"), "tls-san: [a\n");
            for is_ready in [true, false] {
                real.k3s.assume_probe(|facts| {
                    set_ready(facts, is_ready);
                    node_of(facts).not_ready_message = Some("a cause".into());
                });
                let found = real.k3s.seen(seen.now, &seen.record);
                assert_eq!(
                    (found.faults.is_empty(), found.not_ready.as_deref()),
                    (is_ready, Some("a cause"))
                );
            }
        });
    }

    #[test]
    fn a_foreign_k3s_blocks_only_a_new_machine_that_nothing_else_blocks() {
        with_engine(async |real, seen| {
            real.k3s.assume_probe(|facts| facts.foreign_services = vec![K3sRole::Server]);
            let (new, mut host) = (Record::new("lab"), HostSeen::default());
            for (record, faults) in [(&*seen.record, 0), (&new, 1), (&new, 1)] {
                real.k3s.report_foreign_k3s(record, &mut host);
                assert_eq!(host.blocks_all.len(), faults);
            }
            assert_eq!(host.blocks_all[0].rule, Rule::ForeignK3s);
        });
    }
}
