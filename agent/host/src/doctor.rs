//! The verdict of `muster doctor`, and its text: the k3s roles that this machine can take, and its problems, the
//! worst first. A "row" is one check in Muster's table of host requirements. Nothing here reads the host.

use std::fmt::Write;

use muster_core::gossip::WantedRole;
use muster_core::profile::{Blocks, Level, METADATA_ROW, METADATA_USERS_ROW, RowKind, row};
use muster_core::types::{Why, columns};
use muster_sys::wrap::wrap;
use serde::Serialize;

use crate::table::finding_line;
use crate::{
    HostFacts, HostFinding, HostPlan, HostRequirements, HostVerdict, RowState, SlowCheckResults, fitness,
    plan,
};

/// The roles that a machine can take.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SuitableRole {
    /// A server, and so an agent, too.
    Server,
    Agent,
    Neither,
}

/// Facts that must differ between machines, for a person who compares two diagnoses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Identity {
    pub host_name: Option<String>,
    /// First half of SHA-256 over the machine-id, in hexadecimal: systemd asks programs not to publish the id
    /// itself.
    pub machine_id_hash: Option<String>,
    /// The hardware vendor's UUID.
    pub product_uuid: Option<String>,
    /// Hardware addresses by interface, those of containers and loopbacks left out.
    pub macs: std::collections::BTreeMap<String, String>,
}

impl Identity {
    pub fn of(facts: &HostFacts) -> Self {
        let live = facts.live.as_ref();
        let digest = |id: &String| {
            let digest = ring::digest::digest(&ring::digest::SHA256, format!("muster {id}").as_bytes());
            hex::encode(&digest.as_ref()[..16])
        };
        let links = live.and_then(|live| live.links.yes()).into_iter().flatten();
        Self {
            host_name: live.and_then(|live| live.host_name.yes().cloned()),
            machine_id_hash: facts.files.machine_id.yes().filter(|id| !id.is_empty()).map(digest),
            product_uuid: live.and_then(|live| live.product_uuid.yes().cloned()),
            macs: links
                .filter(|(_, link)| link.mac.bytes().any(|byte| !matches!(byte, b'0' | b':')))
                .map(|(name, link)| (name.clone(), link.mac.clone()))
                .collect(),
        }
    }
}

/// The result of `muster doctor`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnosis {
    /// The roles that this machine can take.
    pub fit: SuitableRole,
    /// The role in its configuration.
    pub asked: WantedRole,
    /// Whether the machine is configured as a load balancer, which runs no k3s.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub balances: bool,
    /// Whether the user is not root, so that some facts are unknown.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unprivileged: bool,
    pub worst: Option<HostFinding>,
    /// All findings, the worst first.
    pub findings: Vec<HostFinding>,
    /// Steps that `muster apply` would take.
    pub steps: usize,
    /// Its fitness as a server, from 0 to 3 (best). `None` if it could not be measured.
    pub class: Option<u8>,
    /// The node's address, and how it was chosen.
    pub address: String,
    /// The results of the slower checks.
    pub examined: Option<SlowCheckResults>,
    /// Identifiers that must differ between machines.
    pub identity: Identity,
    pub rows: Vec<RowState>,
}

impl Diagnosis {
    /// Whether the machine can have its configured role: server, unless it is configured as an agent.
    pub fn fits_configured_role(&self) -> bool {
        match self.fit {
            SuitableRole::Server => true,
            SuitableRole::Agent => self.asked == WantedRole::Agent,
            SuitableRole::Neither => false,
        }
    }

    /// Whether the verdict is undecided, because the machine fails only on facts that this user cannot read
    /// without root.
    pub fn is_undecided(&self) -> bool {
        let widest_block = self.findings.iter().map(|finding| finding.blocks).max();
        // `Missing` means that the requirement was checked and is not met, as opposed to `Unknown`.
        let is_proven_blocker = |finding: &HostFinding| {
            Some(finding.blocks) == widest_block && finding.verdict == HostVerdict::Missing
        };
        self.unprivileged && !self.fits_configured_role() && !self.findings.iter().any(is_proven_blocker)
    }
}

/// Judges a machine for both roles, whatever its configuration asks for.
pub fn diagnose(facts: &HostFacts, wanted: &HostRequirements, address: String) -> Diagnosis {
    let for_both_roles = HostRequirements { role: WantedRole::Auto, ..wanted.clone() };
    let mut host_plan = plan(facts, &for_both_roles);
    if wanted.k3s_runs {
        host_plan.findings.extend(wrong_sysctl_findings(&host_plan));
    }
    let is_unreported = |why: &&Why| host_plan.findings.iter().all(|finding| finding.why.rule != why.rule);
    let duplicates = wanted.duplicate_identifiers.iter().filter(is_unreported);
    let duplicates: Vec<_> = duplicates.filter_map(duplicate_id_finding).collect();
    host_plan.findings.extend(duplicates);
    // The findings block no role, only the server role, or every role.
    let fit = match host_plan.blocks() {
        Blocks::Nothing => SuitableRole::Server,
        Blocks::Server => SuitableRole::Agent,
        Blocks::Everything => SuitableRole::Neither,
    };
    Diagnosis {
        fit,
        asked: wanted.role,
        balances: wanted.is_balancer,
        unprivileged: wanted.unprivileged,
        worst: host_plan.worst().cloned(),
        findings: host_plan.ranked().into_iter().cloned().collect(),
        steps: host_plan.steps.len(),
        class: facts.examined.as_ref().and_then(|examined| fitness(examined, &wanted.limits)),
        address,
        examined: facts.examined.clone(),
        identity: Identity::of(facts),
        rows: host_plan.rows,
    }
}

/// Findings for required sysctls with a wrong value. While k3s runs they are faults, and not only planned steps.
fn wrong_sysctl_findings(host_plan: &HostPlan) -> Vec<HostFinding> {
    let is_sysctl = |name: &str| matches!(row(name).map(|row| row.kind), Some(RowKind::Sysctl(..)));
    let is_wrong_sysctl = |row: &&RowState| row.planned && row.level == Level::Needed && is_sysctl(&row.row);
    let finding = |row: &RowState| HostFinding {
        row: row.row.clone(),
        level: row.level,
        verdict: row.verdict,
        blocks: Blocks::Nothing,
        why: Why::with_rule_name(
            format!("host.{}", row.row),
            format!("{}, and k3s runs here", row.detail),
            "muster apply sets it at once, Muster's service within a minute",
        ),
    };
    host_plan.rows.iter().filter(is_wrong_sysctl).map(finding).collect()
}

/// Converts the running Muster's warning that another machine has the same identifier into a finding.
fn duplicate_id_finding(why: &Why) -> Option<HostFinding> {
    let row = row(why.rule.strip_prefix("host.")?)?;
    Some(HostFinding {
        row: row.name.into(),
        level: row.level,
        verdict: HostVerdict::Missing,
        blocks: Blocks::Nothing,
        why: why.clone(),
    })
}

const LINE_WIDTH: usize = 80;
/// The indentation of a finding's text, after its number.
const FINDING_INDENT: &str = "     ";
/// The markers that begin a list of commands or of file lines in advice. The items are separated by `; `.
const LIST_STARTS: [&str; 3] = [": -A ", ": ip link ", ": blacklist {"];

/// Appends a paragraph that begins with `first`. Its other lines begin with `indent`.
fn push_wrapped(text: &mut String, first: &str, indent: &str, paragraph: &str) {
    text.push_str(&wrap(paragraph.trim(), first, indent, LINE_WIDTH));
}

/// Appends advice. Commands and lines for a file are never wrapped, so that they can be pasted.
fn push_advice(text: &mut String, advice: &str) {
    let first = format!("{FINDING_INDENT}Fix: ");
    if advice.contains(" && ") {
        let _ = writeln!(text, "{first}{advice}");
        return;
    }
    let (prose, list) = match LIST_STARTS.iter().find_map(|start| advice.find(start)) {
        Some(colon) => advice.split_at(colon + 1),
        None => (advice, ""),
    };
    push_wrapped(text, &first, FINDING_INDENT, prose);
    for line in list.trim().split_terminator("; ") {
        let _ = writeln!(text, "{FINDING_INDENT}  {line}");
    }
}

/// The diagnosis for people: the verdict, then the findings with the worst first. `verbose` adds the rows
/// that are met.
pub fn render_diagnosis(diagnosis: &Diagnosis, verbose: bool) -> String {
    let mut text = String::new();
    let no_indent = "";
    push_wrapped(&mut text, no_indent, no_indent, describe_verdict(diagnosis));
    push_wrapped(&mut text, "Address: ", "  ", &diagnosis.address);
    if verbose
        && !diagnosis.balances
        && let Some(class) = diagnosis.class
    {
        let _ = writeln!(
            text,
            "Server class: {class} (3 is best). Machines in a higher class become servers first."
        );
    }

    for (index, finding) in diagnosis.findings.iter().enumerate() {
        text.push('\n');
        push_wrapped(&mut text, &format!("{:>3}. ", index + 1), FINDING_INDENT, &finding_line(finding));
        push_advice(&mut text, &finding.why.next);
    }
    push_passed_rows(&mut text, diagnosis, verbose);

    let skipped: Vec<&str> = diagnosis
        .rows
        .iter()
        .filter(|row| row.verdict == HostVerdict::Skipped)
        .map(|row| row.row.as_str())
        .collect();
    if !skipped.is_empty() {
        push_wrapped(&mut text, "Skipped by host.skip: ", "  ", &skipped.join(", "));
    }
    let _ = match diagnosis.steps {
        0 => Ok(()),
        1 => writeln!(text, "muster apply would change 1 thing. To see it: muster plan"),
        steps => writeln!(text, "muster apply would change {steps} things. To see them: muster plan"),
    };
    text
}

fn describe_verdict(diagnosis: &Diagnosis) -> &'static str {
    match diagnosis.fit {
        _ if diagnosis.is_undecided() => {
            "An unprivileged user cannot check whether this machine can run k3s. Run it as root: sudo muster doctor"
        }
        SuitableRole::Neither if diagnosis.balances => {
            "This machine cannot be a balancer yet, for the reasons below."
        }
        _ if diagnosis.balances => "This machine can be a balancer. It needs no k3s.",
        SuitableRole::Server => "This machine can run k3s as a server or as an agent.",
        SuitableRole::Agent => "This machine can run k3s as an agent, but not as a server.",
        SuitableRole::Neither
            if diagnosis.worst.as_ref().is_some_and(|worst| worst.verdict == HostVerdict::Unknown) =>
        {
            "Muster cannot tell whether this machine can run k3s, for the reasons below."
        }
        SuitableRole::Neither => "This machine cannot run k3s yet, for the reasons below.",
    }
}

/// Lists the rows that are met, or without `verbose` only counts most of them.
fn push_passed_rows(text: &mut String, diagnosis: &Diagnosis, verbose: bool) {
    // The results for peers are shown in any case, because `--peer` asks for them. So is the metadata block,
    // because it explains why a pod gets no credentials from the cloud.
    let has_peers = diagnosis.examined.as_ref().is_some_and(|examined| !examined.peers.is_empty());
    let passed = diagnosis.rows.iter().filter(|row| row.verdict == HostVerdict::Ok);
    let is_always_shown = |name: &str| {
        [METADATA_ROW, METADATA_USERS_ROW].contains(&name) || (has_peers && name.starts_with("peer."))
    };
    let (shown, hidden): (Vec<&RowState>, Vec<&RowState>) =
        passed.partition(|row| verbose || is_always_shown(&row.row));

    if !shown.is_empty() {
        let rows: Vec<[String; 2]> = shown.iter().map(|row| [row.row.clone(), row.detail.clone()]).collect();
        let _ = write!(text, "\nPassed:\n{}", columns(&rows));
    }
    if !hidden.is_empty() {
        let other = if diagnosis.findings.is_empty() && shown.is_empty() { "" } else { " other" };
        let checks = if hidden.len() == 1 { "check" } else { "checks" };
        let _ =
            writeln!(text, "\n{}{other} {checks} passed. For details: muster doctor --verbose", hidden.len());
    }
}

#[cfg(test)]
mod tests {
    use muster_core::types::{Known, Rule, Why};
    use muster_sys::edge::clock::ClockSync;

    use super::*;
    use crate::testing::{copy_of, put};
    use crate::{MachineMeasurements, PeerAnswer, PortAnswer, Scope, Tree, probe_as};

    fn seen(root: &std::path::Path) -> HostFacts {
        let mut facts = probe_as(&Tree::new(root), Scope::Live);
        let measured = MachineMeasurements::GOOD;
        facts.examined = Some(SlowCheckResults {
            measured: Known::Yes(measured),
            write_failure: None,
            disk_free_mib: Known::Yes(20_000),
            largest: vec![],
            clock: Known::Yes(ClockSync { synchronised: true, offset_micros: 12 }),
            peers: vec![],
            paths: vec![],
            certificates: Known::Absent,
        });
        facts
    }

    fn with(facts: &HostFacts, edit: impl FnOnce(&mut SlowCheckResults)) -> HostFacts {
        let mut facts = facts.clone();
        edit(facts.examined.as_mut().unwrap());
        facts
    }

    fn summary_of(facts: &HostFacts, wanted: &HostRequirements) -> (SuitableRole, bool, Option<String>) {
        let diagnosis = diagnose(facts, wanted, "10.0.0.5 on eth0".into());
        (diagnosis.fit, diagnosis.fits_configured_role(), diagnosis.worst.map(|finding| finding.row))
    }

    #[test]
    fn the_verdict_follows_the_worst_finding_and_the_role_that_was_asked_for() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        let facts = seen(tree.path());
        let auto = HostRequirements::default();
        let agent = HostRequirements { role: WantedRole::Agent, ..HostRequirements::default() };
        let copied = HostRequirements {
            duplicate_identifiers: vec![Why::new(
                Rule::MachineIdShared,
                "node2 has the machine-id of this machine",
                "",
            )],
            ..HostRequirements::default()
        };
        let broken = |token_only| HostRequirements {
            misconfigured: Some(("servers = 4: valid values are odd numbers".into(), token_only)),
            ..HostRequirements::default()
        };
        let answer = |port| PeerAnswer { peer: "10.0.0.6".into(), port, answer: PortAnswer::Silent };
        let silent = |port| with(&facts, |seen| seen.peers = vec![answer(port)]);
        let slow = with(&facts, |seen| {
            if let Known::Yes(measured) = &mut seen.measured {
                measured.fdatasync_p99_micros = 40_000;
            }
        });
        let small = copy_of("debian-12.cloud-vm.by-hand");
        put(small.path(), "/proc/meminfo", "MemTotal: 600000 kB\n");
        let small = seen(small.path());
        let cardless = HostRequirements {
            node_address_given: true,
            no_address: Some(("there is no interface eth9".into(), "set interface")),
            ..HostRequirements::default()
        };
        for (name, facts, wanted, fit, suffices, worst) in [
            (
                "the configured interface is missing",
                &facts,
                &cardless,
                SuitableRole::Neither,
                false,
                Some("node-address"),
            ),
            ("well", &facts, &auto, SuitableRole::Server, true, None),
            (
                "a slow disk yields and is no bar",
                &slow,
                &auto,
                SuitableRole::Server,
                true,
                Some("disk.latency"),
            ),
            ("little memory", &small, &auto, SuitableRole::Agent, false, Some("memory.server")),
            (
                "little memory, told to be an agent",
                &small,
                &agent,
                SuitableRole::Agent,
                true,
                Some("memory.server"),
            ),
            ("no API", &silent(6443), &auto, SuitableRole::Neither, false, Some("peer.6443")),
            ("no etcd", &silent(2380), &auto, SuitableRole::Agent, false, Some("peer.2380")),
            ("no kubelet", &silent(10250), &auto, SuitableRole::Server, true, Some("peer.10250")),
            ("a copied machine", &facts, &copied, SuitableRole::Server, true, Some("machine-id")),
            ("configuration", &facts, &broken(false), SuitableRole::Neither, false, Some("configuration")),
            ("no token yet", &facts, &broken(true), SuitableRole::Server, true, Some("configuration")),
        ] {
            assert_eq!(summary_of(facts, wanted), (fit, suffices, worst.map(ToOwned::to_owned)), "{name}");
        }
        assert_eq!(diagnose(&slow, &auto, String::new()).class, Some(0));
        assert_eq!(diagnose(&facts, &auto, String::new()).class, Some(3));
    }

    #[test]
    fn what_k3s_needs_and_lacks_is_a_finding_while_it_runs_and_a_step_before() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/proc/sys/net/ipv4/ip_forward", "0\n");
        let facts = seen(tree.path());
        let rows = |wanted: &HostRequirements| -> Vec<String> {
            let found = diagnose(&facts, wanted, String::new()).findings;
            found
                .into_iter()
                .filter(|finding| finding.row.contains("ip_forward"))
                .map(|f| f.why.detail.into_owned())
                .collect()
        };
        assert!(rows(&HostRequirements::default()).is_empty());
        let serving = HostRequirements { k3s_runs: true, ..HostRequirements::default() };
        assert_eq!(rows(&serving), ["net.ipv4.ip_forward is 0, wanted 1, and k3s runs here"]);
        // The sysctl was set again in the meantime, and the agent's finding is still shown.
        put(tree.path(), "/proc/sys/net/ipv4/ip_forward", "1\n");
        let facts = seen(tree.path());
        let why = Why::new(Rule::HostSysctlNetIpv4IpForward, "it was 0, and was set again", "find who");
        let with_shared = HostRequirements { duplicate_identifiers: vec![why], ..serving };
        let diagnosis = diagnose(&facts, &with_shared, String::new());
        assert_eq!(
            (diagnosis.fit, diagnosis.findings.len()),
            (SuitableRole::Server, 1),
            "{:?}",
            diagnosis.findings
        );
    }

    #[test]
    fn an_ordinary_user_gets_no_verdict_that_hangs_on_what_he_cannot_see() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        let listens = "sl\n 0: 00000000:192B 00000000:0000 0A 0:0 0:0 0 0 0 77 1\n";
        put(tree.path(), "/proc/net/tcp", listens);
        let facts = seen(tree.path());
        let wanted = HostRequirements { unprivileged: true, ..HostRequirements::default() };
        let diagnosis = diagnose(&facts, &wanted, String::new());
        let text = render_diagnosis(&diagnosis, false);
        assert!(text.starts_with("An unprivileged user cannot check"), "{text}");
        assert!(text.contains("port.6443") && !text.contains("stop it"), "{text}");
        let root = render_diagnosis(&diagnose(&facts, &HostRequirements::default(), String::new()), false);
        assert!(!root.contains("unprivileged user"), "{root}");
        // A fact that needs no root gives a verdict.
        put(tree.path(), "/sys/fs/cgroup/cgroup.controllers", "cpu pids\n");
        let diagnosis = diagnose(&seen(tree.path()), &wanted, String::new());
        assert!(!diagnosis.is_undecided() && diagnosis.fit == SuitableRole::Neither);
    }

    #[test]
    fn the_text_names_verdict_and_worst_finding_first_and_no_machine_id() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/proc/meminfo", "MemTotal: 600000 kB\n");
        put(tree.path(), "/sys/class/net/eth0/mtu", "1200\n");
        put(tree.path(), "/sys/class/net/eth0/address", "52:54:00:12:34:56\n");
        put(tree.path(), "/sys/class/dmi/id/product_uuid", "03000200-0400-0500-0006-000700080009\n");
        put(tree.path(), "/sys/module/apparmor/parameters/enabled", "Y\n");
        put(tree.path(), "/proc/1/limits", "Max open files  1024  20000  files\n");
        put(tree.path(), "/proc/1/status", "CapEff:\t000001fffeffffff\n");
        let facts = seen(tree.path());
        let diagnosis = diagnose(&facts, &HostRequirements::default(), "10.0.0.5 on eth0".into());
        let text = render_diagnosis(&diagnosis, false);
        assert!(text.starts_with("This machine can run k3s as an agent, but not as a server.\n"), "{text}");
        let text = text.replace("\n     ", " ");
        let at = |what: &str| text.find(what).unwrap_or_else(|| panic!("{what} is missing: {text}"));
        assert!(
            at("1. memory.server: 585 MiB of memory, wanted 900 [stops this host from being a server]")
                < at("mtu:")
        );
        for row in [
            "mtu: packets on eth0",
            "product-uuid: the maker's uuid",
            "apparmor: AppArmor is on",
            "limit.open-files: services here",
        ] {
            at(row);
        }
        let json = serde_json::to_string(&diagnosis).unwrap();
        assert!(
            !json.contains("5d8f0c2e4b7a4c1f9e3d6a1b2c3d4e5f") && json.contains("52:54:00:12:34:56"),
            "{json}"
        );
        assert!(
            json.starts_with(r#"{"fit":"agent","asked":"auto","worst":{"row":"memory.server""#),
            "{json}"
        );
    }

    #[test]
    fn rows_that_pass_are_counted_and_listed_only_on_request() {
        let facts = seen(copy_of("debian-12.cloud-vm.by-hand").path());
        let diagnosis = diagnose(&facts, &HostRequirements::default(), "10.0.0.5 on eth0".into());
        let (short, verbose) = (render_diagnosis(&diagnosis, false), render_diagnosis(&diagnosis, true));
        assert!(short.lines().count() <= 5 && short.contains("checks passed"), "{short}");
        assert!(verbose.contains("port.6443") && !verbose.contains("--verbose"), "{verbose}");
    }

    #[test]
    fn the_ports_of_a_peer_are_shown_although_they_pass() {
        let answer = PeerAnswer { peer: "10.0.0.6".into(), port: 6443, answer: PortAnswer::Open };
        let facts =
            with(&seen(copy_of("debian-12.cloud-vm.by-hand").path()), |seen| seen.peers = vec![answer]);
        let text = render_diagnosis(&diagnose(&facts, &HostRequirements::default(), String::new()), false);
        assert!(text.contains("10.0.0.6 TCP 6443: open"), "{text}");
    }

    #[test]
    fn findings_fit_80_columns_and_commands_keep_a_line_each() {
        let tree = copy_of("debian-12.cloud-vm.by-hand");
        put(tree.path(), "/proc/net/route", "Iface\n");
        let text = render_diagnosis(
            &diagnose(&seen(tree.path()), &HostRequirements::default(), String::new()),
            false,
        );
        assert!(text.lines().all(|line| line.chars().count() <= LINE_WIDTH), "{text}");
        assert!(text.lines().any(|line| line.trim() == "ip link set dummy0 up"), "{text}");
    }
}
