//! Turns swap off, now and at every later boot. Order: swapoff, fstab, reload units, mask units, reload
//! units.

use std::collections::BTreeSet;

use super::{FIX_OR_SKIP, HostAct, HostVerdict, RowResult, few};
use crate::host::facts::swap::{FstabLine, device_of, fstab_line, fstab_lines, swap_unit};
use crate::host::{Content, FSTAB, FileFacts, FileState, HostFacts, LiveFacts, render};
use crate::types::Known;

pub(super) fn judge(facts: &HostFacts) -> RowResult {
    let mut said: Vec<String> = Vec::new();
    let mut judged = RowResult::ok("");
    if let Some(live) = &facts.live {
        active(live, &mut judged, &mut said);
    }
    let fstab = fstab(facts, &mut judged, &mut said);
    let systemd = facts.files.systemd.yes().is_some();
    if fstab && systemd && facts.live.is_some() {
        judged.steps.push(HostAct::ReloadUnits);
    }
    if systemd && masks(facts, &mut judged, &mut said) && facts.live.is_some() {
        judged.steps.push(HostAct::ReloadUnits);
    } else if let Known::Unknown(unread) = &facts.files.systemd {
        unknown(unread, &mut judged);
    }
    if !said.is_empty() {
        judged.detail = said.join("; ");
        judged.verdict = HostVerdict::Missing;
    } else if judged.findings.iter().any(|(verdict, ..)| *verdict == HostVerdict::Unknown) {
        judged.verdict = HostVerdict::Unknown;
        judged.detail =
            judged.findings.iter().map(|(_, detail, _)| detail.as_str()).collect::<Vec<_>>().join("; ");
    } else {
        judged.detail = "no swap, and none after a boot".into();
    }
    judged
}

fn unknown(unread: &crate::types::Unread, judged: &mut RowResult) {
    let next = FIX_OR_SKIP.to_owned();
    judged.findings.push((HostVerdict::Unknown, unread.to_string(), next));
}

/// Active swap. In a container it belongs to the machine outside, and Muster cannot turn it off.
fn active(live: &LiveFacts, judged: &mut RowResult, said: &mut Vec<String>) {
    let swaps = match &live.swaps {
        Known::Yes(swaps) if !swaps.is_empty() => swaps,
        Known::Yes(_) | Known::Absent => return,
        Known::Unknown(unread) => return unknown(unread, judged),
    };
    let paths: Vec<&str> = swaps.iter().map(|swap| swap.path.as_str()).collect();
    match &live.container {
        Known::Absent => {
            said.push(format!("active on {}", few(&paths)));
            judged.steps.extend(
                swaps
                    .iter()
                    .map(|swap| HostAct::SwapOff { path: swap.path.clone(), priority: swap.priority }),
            );
        }
        Known::Yes(manager) => {
            said.push(format!("active on {}, outside this {manager} container", few(&paths)));
            judged.findings.push((
                HostVerdict::Missing,
                format!("swap on {} belongs to the machine outside this {manager} container", few(&paths)),
                "turn it off there if you want it off; k3s runs with it".into(),
            ));
        }
        Known::Unknown(unread) => unknown(unread, judged),
    }
}

/// Plans to comment out lines of type swap. True if a step was planned.
fn fstab(facts: &HostFacts, judged: &mut RowResult, said: &mut Vec<String>) -> bool {
    let kept = match &facts.files.fstab {
        Known::Yes(kept) => kept,
        Known::Absent => return false,
        Known::Unknown(unread) => {
            unknown(unread, judged);
            return false;
        }
    };
    let FileState::File { content, mode, uid, gid } = kept else {
        judged.findings.push((
            HostVerdict::Unknown,
            format!("{FSTAB} is a symbolic link: another program writes it"),
            "remove the swap entries in that program's configuration".into(),
        ));
        return false;
    };
    let mut named = Vec::new();
    let mut lines = Vec::new();
    let mut nonsense = Vec::new();
    for (number, (_, text)) in fstab_lines(content.bytes()).enumerate() {
        match fstab_line(&text) {
            FstabLine::Swap(spec) => {
                named.push(format!("line {} ({spec})", number + 1));
                let line = text.trim_end();
                lines.extend([format!("-{line}"), format!("+{}{line}", render::FSTAB_MARK)]);
            }
            FstabLine::Nonsense => nonsense.push(format!("line {}", number + 1)),
            FstabLine::Comment | FstabLine::Other => {}
        }
    }
    if !nonsense.is_empty() {
        judged.findings.push((
            HostVerdict::Unknown,
            format!("{} of {FSTAB}: fewer than three fields; nothing was changed there", few(&nonsense)),
            "correct it, or put # in front".into(),
        ));
    }
    if named.is_empty() {
        return false;
    }
    let named = few(&named);
    said.push(format!("{FSTAB} has {named}"));
    judged.steps.push(HostAct::PutFile {
        path: FSTAB.into(),
        before: Some(kept.clone()),
        after: Some(FileState::File {
            content: Content::new(render::fstab_without_swap(content.bytes())),
            mode: *mode,
            uid: *uid,
            gid: *gid,
        }),
        does: format!("comment out {named} of {FSTAB}"),
        lines,
    });
    true
}

/// Plans to mask units and zram files that would bring swap back, with links to `/dev/null`. True if a step
/// was planned.
fn masks(facts: &HostFacts, judged: &mut RowResult, said: &mut Vec<String>) -> bool {
    let mut names: BTreeSet<String> = BTreeSet::new();
    let mut planned = false;
    match &facts.files.zram {
        Known::Yes(configs) => {
            for config in configs {
                names.extend(
                    config.devices.iter().filter(|d| d.swap).map(|d| swap_unit(&format!("/dev/{}", d.name))),
                );
                // A file that also makes mounted devices stays. Only the units of its swap devices are
                // masked.
                if config.devices.iter().any(|d| d.swap) && config.devices.iter().all(|d| d.swap) {
                    planned |= mask(&config.override_path, &config.in_etc, judged);
                }
            }
        }
        Known::Absent => {}
        Known::Unknown(unread) => unknown(unread, judged),
    }
    let units = match &facts.files.units {
        Known::Yes(units) => units,
        Known::Absent => return planned,
        Known::Unknown(unread) => {
            unknown(unread, judged);
            return planned;
        }
    };
    names.extend(units.iter().filter(|(_, unit)| unit.wanted).map(|(name, _)| name.clone()));
    names.extend(named_by_fstab(facts));
    let mut masked = Vec::new();
    for name in names {
        let in_etc = units.get(&name).map_or(Known::Absent, |unit| unit.in_etc.clone());
        if mask(&format!("{}/{name}", FileFacts::UNITS), &in_etc, judged) {
            masked.push(name);
        }
    }
    if !masked.is_empty() {
        said.push(format!("started again by {}", few(&masked)));
    } else if planned {
        said.push("made by the zram generator".into());
    }
    planned || !masked.is_empty()
}

/// The units that systemd generates from fstab's swap lines, including lines that Muster has commented out.
/// So the plan is the same whether or not systemd has reread fstab, and a line that a script restores has no
/// effect.
fn named_by_fstab(facts: &HostFacts) -> Vec<String> {
    let Some(FileState::File { content, .. }) = facts.files.fstab.yes() else { return Vec::new() };
    let unit = |line: &str| match fstab_line(line.strip_prefix(render::FSTAB_MARK).unwrap_or(line)) {
        // If a name is not UTF-8, the unit's name differs from the text. systemd's own unit is found by its
        // name.
        FstabLine::Swap(spec) if !spec.contains(char::REPLACEMENT_CHARACTER) => {
            Some(swap_unit(&device_of(spec)))
        }
        _ => None,
    };
    fstab_lines(content.bytes()).filter_map(|(_, text)| unit(&text)).collect()
}

fn mask(path: &str, in_etc: &Known<FileState>, judged: &mut RowResult) -> bool {
    let before = match in_etc {
        Known::Yes(kept) if kept.masks() => return false,
        Known::Yes(kept) => Some(kept.clone()),
        Known::Absent => None,
        Known::Unknown(unread) => {
            unknown(unread, judged);
            return false;
        }
    };
    let lines =
        if before.is_some() { vec!["the file that is there is kept in the journal".into()] } else { vec![] };
    judged.steps.push(HostAct::PutFile {
        path: path.to_owned(),
        before,
        after: Some(FileState::null_link()),
        does: format!("mask {path}"),
        lines,
    });
    true
}
