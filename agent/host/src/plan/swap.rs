//! Plans how to turn swap off, now and at every later boot. The order is: swapoff, edit fstab, reload systemd,
//! mask the swap units, reload systemd. An OS image, for which `facts.live` is `None`, gets only the file changes.
//!
//! Each helper adds its steps and findings to `result`, and describes the swap that it has found in `details`.

use std::collections::BTreeSet;

use muster_core::types::Known;

use super::{HostAct, HostVerdict, RowResult, abbreviate_list};
use crate::facts::swap::{FstabLine, classify_fstab_line, device_of, fstab_lines, swap_unit};
use crate::{Content, FSTAB, FileFacts, FileState, HostFacts, LiveFacts, render};

pub(super) fn judge(facts: &HostFacts) -> RowResult {
    let mut details: Vec<String> = Vec::new();
    let mut result = RowResult::ok("");
    if let Some(live) = &facts.live {
        plan_swapoff(live, &mut result, &mut details);
    }
    let edits_fstab = plan_fstab_edit(facts, &mut result, &mut details);
    let has_systemd = value_or_report(&facts.files.systemd, &mut result).is_some();
    let systemd_runs = has_systemd && facts.live.is_some();
    if edits_fstab && systemd_runs {
        result.steps.push(HostAct::ReloadUnits);
    }
    let adds_masks = has_systemd && plan_masks(facts, &mut result, &mut details);
    if adds_masks && systemd_runs {
        result.steps.push(HostAct::ReloadUnits);
    }
    if !details.is_empty() {
        result.detail = details.join("; ");
        result.verdict = HostVerdict::Missing;
    } else if result.findings.iter().any(|(verdict, ..)| *verdict == HostVerdict::Unknown) {
        result.verdict = HostVerdict::Unknown;
        result.detail =
            result.findings.iter().map(|(_, detail, _)| detail.as_str()).collect::<Vec<_>>().join("; ");
    } else {
        result.detail = "no swap, and none after a boot".into();
    }
    result
}

/// A fact that could not be read is reported in `result`, and does not stop the other steps.
fn value_or_report<'a, T>(fact: &'a Known<T>, result: &mut RowResult) -> Option<&'a T> {
    if let Known::Unknown(unread) = fact {
        result.findings.extend(RowResult::unknown(unread).findings);
    }
    fact.yes()
}

/// Plans to turn off the active swap. In a container it belongs to the host, so it is only reported.
fn plan_swapoff(live: &LiveFacts, result: &mut RowResult, details: &mut Vec<String>) {
    let Some(swaps) = value_or_report(&live.swaps, result).filter(|swaps| !swaps.is_empty()) else { return };
    let paths: Vec<&str> = swaps.iter().map(|swap| swap.path.as_str()).collect();
    let paths = abbreviate_list(&paths);
    match &live.container {
        Known::Absent => {
            details.push(format!("active on {paths}"));
            for swap in swaps {
                result.steps.push(HostAct::SwapOff { path: swap.path.clone(), priority: swap.priority });
            }
        }
        Known::Yes(manager) => {
            details.push(format!("active on {paths}, outside this {manager} container"));
            result.findings.push((
                HostVerdict::Missing,
                format!("swap on {paths} belongs to the machine outside this {manager} container"),
                "turn it off there if you want it off; k3s runs with it".into(),
            ));
        }
        // This may be a container, so the swap stays on.
        Known::Unknown(unread) => result.findings.extend(RowResult::unknown(unread).findings),
    }
}

/// Plans to comment out lines of type swap. True if a step was planned.
fn plan_fstab_edit(facts: &HostFacts, result: &mut RowResult, details: &mut Vec<String>) -> bool {
    let Some(fstab_state) = value_or_report(&facts.files.fstab, result) else { return false };
    let FileState::File { content, mode, uid, gid } = fstab_state else {
        result.findings.push((
            HostVerdict::Unknown,
            format!("{FSTAB} is a symbolic link: another program writes it"),
            "remove the swap entries in that program's configuration".into(),
        ));
        return false;
    };
    let FstabScan { swap_lines, diff_lines, malformed_lines } = scan_fstab(content);
    if !malformed_lines.is_empty() {
        result.findings.push((
            HostVerdict::Unknown,
            format!(
                "{} of {FSTAB}: fewer than three fields; nothing was changed there",
                abbreviate_list(&malformed_lines)
            ),
            "correct it, or put # in front".into(),
        ));
    }
    if swap_lines.is_empty() {
        return false;
    }

    let swap_lines = abbreviate_list(&swap_lines);
    details.push(format!("{FSTAB} has {swap_lines}"));
    result.steps.push(HostAct::PutFile {
        path: FSTAB.into(),
        before: Some(fstab_state.clone()),
        after: Some(FileState::File {
            content: Content::new(render::fstab_without_swap(content.bytes())),
            mode: *mode,
            uid: *uid,
            gid: *gid,
        }),
        does: format!("comment out {swap_lines} of {FSTAB}"),
        lines: diff_lines,
    });
    true
}

#[derive(Default)]
struct FstabScan {
    /// The swap entries, each as "line 3 (/dev/sda2)".
    swap_lines: Vec<String>,
    /// The diff that comments out those entries.
    diff_lines: Vec<String>,
    /// The lines with too few fields, each as "line 3".
    malformed_lines: Vec<String>,
}

fn scan_fstab(content: &Content) -> FstabScan {
    let mut scan = FstabScan::default();
    for (index, (_, text)) in fstab_lines(content.bytes()).enumerate() {
        let number = index + 1;
        match classify_fstab_line(&text) {
            FstabLine::Swap(spec) => {
                scan.swap_lines.push(format!("line {number} ({spec})"));
                let line = text.trim_end();
                scan.diff_lines.extend([format!("-{line}"), format!("+{}{line}", render::FSTAB_MARK)]);
            }
            FstabLine::Malformed => scan.malformed_lines.push(format!("line {number}")),
            FstabLine::Comment | FstabLine::Other => {}
        }
    }
    scan
}

/// Plans to mask the units and zram-generator configuration files that would bring swap back, with links to
/// `/dev/null`. True if a step was planned.
fn plan_masks(facts: &HostFacts, result: &mut RowResult, details: &mut Vec<String>) -> bool {
    let mut unit_names: BTreeSet<String> = BTreeSet::new();
    let mut masks_zram_file = false;
    for config in value_or_report(&facts.files.zram, result).into_iter().flatten() {
        let swaps = config.devices.iter().filter(|device| device.is_swap);
        unit_names.extend(swaps.map(|device| swap_unit(&format!("/dev/{}", device.name))));
        // Mask a whole zram file only if all its devices are swap. Otherwise only their units are masked, below.
        let is_all_swap = !config.devices.is_empty() && config.devices.iter().all(|device| device.is_swap);
        if is_all_swap && plan_mask(&config.override_path, &config.in_etc, result) {
            masks_zram_file = true;
        }
    }

    let Some(units) = value_or_report(&facts.files.units, result) else { return masks_zram_file };
    unit_names.extend(units.iter().filter(|(_, unit)| unit.wanted).map(|(name, _)| name.clone()));
    unit_names.extend(list_fstab_units(facts));
    let mut masked = Vec::new();
    for name in unit_names {
        let in_etc = units.get(&name).map_or(Known::Absent, |unit| unit.in_etc.clone());
        if plan_mask(&format!("{}/{name}", FileFacts::UNITS), &in_etc, result) {
            masked.push(name);
        }
    }
    if !masked.is_empty() {
        details.push(format!("started again by {}", abbreviate_list(&masked)));
    } else if masks_zram_file {
        details.push("made by the zram generator".into());
    }
    masks_zram_file || !masked.is_empty()
}

/// The units that systemd generates from fstab's swap lines, including lines that Muster has commented out.
/// So the plan is the same whether or not systemd has reread fstab, and if a script restores a line, its unit is
/// masked already.
fn list_fstab_units(facts: &HostFacts) -> Vec<String> {
    let Some(FileState::File { content, .. }) = facts.files.fstab.yes() else { return Vec::new() };
    let unit = |line: &str| match classify_fstab_line(line.strip_prefix(render::FSTAB_MARK).unwrap_or(line)) {
        // Skip a name that is not UTF-8, because the derived unit name would be wrong. `plan_masks` also masks
        // the units that exist, and so the unit that systemd has generated for that line.
        FstabLine::Swap(spec) if !spec.contains(char::REPLACEMENT_CHARACTER) => {
            Some(swap_unit(&device_of(spec)))
        }
        _ => None,
    };
    fstab_lines(content.bytes()).filter_map(|(_, text)| unit(&text)).collect()
}

/// Plans to mask one path, unless it is masked already or cannot be read. True if a step was planned.
fn plan_mask(path: &str, current_file: &Known<FileState>, result: &mut RowResult) -> bool {
    let before = value_or_report(current_file, result).cloned();
    if current_file.is_unknown() || before.as_ref().is_some_and(FileState::masks) {
        return false;
    }
    let notes =
        if before.is_some() { vec!["the file that is there is kept in the journal".into()] } else { vec![] };
    result.steps.push(HostAct::PutFile {
        path: path.to_owned(),
        before,
        after: Some(FileState::null_link()),
        does: format!("mask {path}"),
        lines: notes,
    });
    true
}
