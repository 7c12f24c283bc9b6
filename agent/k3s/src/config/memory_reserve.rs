//! Makes the kubelet reserve memory for k3s and the system. Linux OOM-kills a pod when all pods together exceed
//! the rest. Muster sets no eviction threshold, because the kubelet counts a pod's page cache as used memory.
//!
//! The reserve is a kubelet drop-in, which also records whether this cluster uses a reserve. A new cluster does, a
//! joining machine follows the servers, and a backup carries the choice to a restored cluster. So a cluster that
//! was created without a reserve keeps its capacity, also on new machines.

use std::path::PathBuf;

use anyhow::Context as _;
use muster_core::k3s::K3sRole;
use muster_core::types::Known;
use muster_sys::edge::fs;

use super::kubelet::{self, KubeletConfig, Layers, MEMORY_FILE};
use crate::Paths;

/// Comment lines in the drop-in, which record that the `host.memory-reserve` setting made the choice.
const SET_ON: &str = "# host.memory-reserve = \"on\"\n";
const SET_OFF: &str = "# host.memory-reserve = \"off\"\n";
/// Comment lines that record the choice from before that setting. It applies again when the setting is removed.
const WAS_ON: &str = "# Before that setting: on\n";
const WAS_OFF: &str = "# Before that setting: off\n";
/// The fields that reserve memory, with their flags. The kubelet adds them up.
const RESERVE_FIELDS: [(&str, &str); 2] =
    [("kubeReserved", "kube-reserved"), ("systemReserved", "system-reserved")];

/// (minimum machine memory, memory to reserve), in MiB. The thresholds lie between the usual machine sizes.
const SERVER_STEPS: [(u64, u64); 5] =
    [(850, 450), (1_400, 800), (3_000, 1_000), (6_000, 1_400), (12_000, 2_000)];
const AGENT_STEPS: [(u64, u64); 5] = [(700, 250), (1_400, 350), (3_000, 500), (6_000, 750), (12_000, 1_000)];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// `host.memory-reserve` says so.
    FromSetting(bool),
    /// Without that setting, the choice made at the cluster's creation applies.
    Inherited(bool),
}

fn path(paths: &Paths) -> PathBuf {
    kubelet::directory(paths).join(MEMORY_FILE)
}

pub fn is_on(paths: &Paths) -> Known<bool> {
    match fs::known_text(&path(paths)) {
        Known::Absent => Known::Yes(false),
        text => text.map(|text| !text.contains(SET_OFF)),
    }
}

/// Whether this machine has the reserve once the setting is removed.
pub fn is_on_without_setting(paths: &Paths) -> Result<bool, fs::FsError> {
    let Some(text) = fs::read_text(&path(paths))? else { return Ok(false) };
    if text.contains(WAS_ON) || text.contains(WAS_OFF) {
        return Ok(text.contains(WAS_ON));
    }
    // No earlier choice is recorded, so the present one stays.
    Ok(!text.contains(SET_OFF))
}

fn is_chosen_by_setting(text: &str) -> bool {
    text.contains(SET_ON) || text.contains(SET_OFF)
}

/// The drop-in's text for Muster's record of the files with which k3s started, but only if the setting made the
/// choice. An older Muster does not know the drop-in, so after a downgrade it would take the entry for a change.
pub(super) fn read_if_chosen_by_setting(paths: &Paths) -> Result<Option<String>, fs::FsError> {
    Ok(fs::read_text(&path(paths))?.filter(|text| is_chosen_by_setting(text)))
}

/// Writes the drop-in, or removes it if the cluster uses no reserve. Call it after k3s's configuration is written.
pub fn write_drop_in(paths: &Paths, role: K3sRole, choice: Choice) -> anyhow::Result<()> {
    let choice_comments = match choice {
        Choice::Inherited(false) => return Ok(fs::remove(&path(paths))?),
        Choice::Inherited(true) => String::new(),
        Choice::FromSetting(true) => format!("{SET_ON}{}", describe_earlier_choice(paths)?),
        Choice::FromSetting(false) => format!("{SET_OFF}{}", describe_earlier_choice(paths)?),
    };
    let fields = if choice == Choice::FromSetting(false) { Ok(String::new()) } else { render(paths, role) };

    // A new machine must record the choice even while the operator's kubelet configuration cannot be read.
    if fields.is_err() && fs::known_there(&path(paths)).is_absent() {
        kubelet::put(paths, MEMORY_FILE, &choice_comments)?;
    }
    Ok(kubelet::put(paths, MEMORY_FILE, &format!("{choice_comments}{}", fields?))?)
}

/// The comment line that records the choice before the setting. Empty if the machine never ran without the setting.
fn describe_earlier_choice(paths: &Paths) -> anyhow::Result<&'static str> {
    let has_run = fs::known_there(&paths.data_dir.join("agent/client-kubelet.crt")).into_result()?.is_some();

    // Without the setting, a drop-in exists only if the reserve is on.
    Ok(match fs::read_text(&path(paths))? {
        Some(text) if text.contains(WAS_ON) || !is_chosen_by_setting(&text) => WAS_ON,
        Some(text) if text.contains(WAS_OFF) => WAS_OFF,
        None if has_run => WAS_OFF,
        _ => "",
    })
}

fn render(paths: &Paths, role: K3sRole) -> anyhow::Result<String> {
    let operator_config = KubeletConfig::read(paths, Layers::OperatorOnly)?;
    if reserves_memory(&operator_config) {
        return Ok(String::new());
    }

    let memory_mib = read_memory_mib(paths)?;
    Ok(match (find_free_field(&operator_config), choose_reserve_mib(role, memory_mib)) {
        (Some(field), Some(reserved)) => format!("{field}:\n  memory: {reserved}Mi\n"),
        _ => String::new(),
    })
}

fn choose_reserve_mib(role: K3sRole, memory_mib: u64) -> Option<u64> {
    let steps: &[(u64, u64)] = if role == K3sRole::Server { &SERVER_STEPS } else { &AGENT_STEPS };
    steps.iter().rfind(|(least, _)| memory_mib >= *least).map(|(_, reserved)| *reserved)
}

fn reserves_memory(config: &KubeletConfig) -> bool {
    RESERVE_FIELDS.iter().any(|(field, _)| !config.fields[field]["memory"].is_null())
        || !config.list("reservedMemory").is_empty()
        || config.flags.last_value("reserved-memory").is_some()
}

/// The reserve field that Muster can use. A field is taken if the operator passes its flag, which replaces the whole
/// field, or enforces it, which would turn the reserve into a limit for k3s or the system.
fn find_free_field(operator_config: &KubeletConfig) -> Option<&'static str> {
    for (field, flag) in RESERVE_FIELDS {
        let is_enforced = operator_config.list("enforceNodeAllocatable").contains(&flag.into());
        if !is_enforced && operator_config.flags.last_value(flag).is_none() {
            return Some(field);
        }
    }
    None
}

/// Why the kubelet reserves no memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MissingReserve {
    /// The cluster has never had one.
    Off,
    /// The operator's settings occupy both `kubeReserved` and `systemReserved`, but reserve no memory.
    NoFreeField,
}

pub fn find_missing(paths: &Paths, setting: Option<bool>) -> Option<MissingReserve> {
    let operator_config = KubeletConfig::read(paths, Layers::OperatorOnly).ok()?;

    if setting == Some(false) || reserves_memory(&operator_config) {
        None
    } else if find_free_field(&operator_config).is_none() {
        Some(MissingReserve::NoFreeField)
    } else if setting.is_none() && is_on(paths) == Known::Yes(false) {
        Some(MissingReserve::Off)
    } else {
        None
    }
}

/// The total memory as PID 1, and so the kubelet, sees it. In a container, Muster's own sandbox shows the outer
/// machine's memory, and the kubelet refuses to start with a reserve that exceeds its memory.
fn read_memory_mib(paths: &Paths) -> anyhow::Result<u64> {
    let text = fs::read_text(&paths.root.join("proc/1/root/proc/meminfo"))?.unwrap_or_default();
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok());

    Ok(kib.context("/proc/meminfo has no MemTotal")? / 1_024)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::kubelet::tests::{effective, machine};

    fn text(paths: &Paths) -> String {
        fs::read_text(&path(paths)).unwrap().unwrap_or_default()
    }

    #[test]
    fn pods_keep_room_on_every_machine() {
        for (steps, role) in [(&SERVER_STEPS[..], K3sRole::Server), (&AGENT_STEPS[..], K3sRole::Agent)] {
            for (least, reserved) in steps {
                assert!(least - reserved >= 400, "{role}: {least} MiB");
                assert_eq!(choose_reserve_mib(role, *least), Some(*reserved));
            }
            assert_eq!(choose_reserve_mib(role, 450), None);
        }
    }

    #[test]
    fn the_file_records_the_choice_and_only_the_setting_asks_for_a_restart() {
        let (_root, paths) = machine(&[], &[]);
        for (choice, reserves, restarts) in [
            (Choice::Inherited(true), true, false),
            (Choice::FromSetting(false), false, true),
            (Choice::FromSetting(true), true, true),
            (Choice::Inherited(false), false, false),
        ] {
            write_drop_in(&paths, K3sRole::Server, choice).unwrap();
            assert_eq!(is_on(&paths), Known::Yes(reserves), "{choice:?}");
            assert_eq!(text(&paths).contains("kubeReserved"), reserves, "{choice:?}");
            assert_eq!(read_if_chosen_by_setting(&paths).unwrap().is_some(), restarts, "{choice:?}");
        }
    }

    #[test]
    fn the_reserve_yields_only_to_a_share_of_memory() {
        let files =
            [("/own/a.conf", "systemReserved: {memory: 1Gi}"), ("/cpu.yaml", "kubeReserved: {cpu: 1m}")];
        for (flags, expected) in [
            (&[][..], ["350Mi", ""]),
            (&["system-reserved=cpu=1,memory=1Gi"], ["", "1Gi"]),
            (&["config=/own/a.conf"], ["", "1Gi"]),
            (&["config-dir=/own"], ["", "1Gi"]),
            (&["config=/cpu.yaml"], ["350Mi", ""]),
            (&["system-reserved=cpu=500m"], ["350Mi", ""]),
            (&["kube-reserved=cpu=500m"], ["", "350Mi"]),
            (&["enforce-node-allocatable=pods,kube-reserved"], ["", "350Mi"]),
            (&["kube-reserved=cpu=1", "system-reserved=cpu=1"], ["", ""]),
        ] {
            let (_root, paths) = machine(flags, &files);
            write_drop_in(&paths, K3sRole::Agent, Choice::Inherited(true)).unwrap();

            let fields = effective(&paths);
            let reserved =
                RESERVE_FIELDS.map(|(field, _)| fields[field]["memory"].as_str().unwrap_or_default());
            assert_eq!(reserved, expected, "{flags:?}");
            assert!(fields["evictionHard"].is_null());
            assert_eq!(find_missing(&paths, None).is_some(), expected == ["", ""], "{flags:?}");
            assert_eq!(is_on(&paths), Known::Yes(true), "machines that join still follow the cluster");
        }
    }

    #[test]
    fn without_the_setting_a_machine_has_what_it_had_before() {
        for before in [true, false] {
            let (_root, paths) = machine(&[], &[("/var/lib/rancher/k3s/agent/client-kubelet.crt", "")]);
            for choice in
                [Choice::Inherited(before), Choice::FromSetting(before), Choice::FromSetting(!before)]
            {
                write_drop_in(&paths, K3sRole::Agent, choice).unwrap();
                assert_eq!(is_on_without_setting(&paths).unwrap(), before, "{choice:?}");
            }
        }
    }

    #[test]
    fn a_broken_file_of_the_owners_does_not_lose_the_choice() {
        let (_root, paths) = machine(&[], &[("50-own.conf", "maxPods: [")]);
        assert!(write_drop_in(&paths, K3sRole::Agent, Choice::Inherited(true)).is_err());
        assert_eq!(is_on(&paths), Known::Yes(true));
    }
}
