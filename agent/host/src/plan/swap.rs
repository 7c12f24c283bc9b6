//! Plans how to turn swap off, now and at every later boot. The order is: swapoff, edit fstab, reload systemd,
//! mask the swap units, reload systemd.

use std::collections::BTreeSet;

use muster_core::types::Known;

use super::{HostAct, HostVerdict, RowResult, few};
use crate::facts::swap::{FstabLine, device_of, fstab_line, fstab_lines, swap_unit};
use crate::{Content, FSTAB, FileFacts, FileState, HostFacts, LiveFacts, render};

pub(super) fn judge(facts: &HostFacts) -> RowResult {
    let mut details: Vec<String> = Vec::new();
    let mut judged = RowResult::ok("");
    if let Some(live) = &facts.live {
        active(live, &mut judged, &mut details);
    }
    let fstab = fstab(facts, &mut judged, &mut details);
    let systemd = read(&facts.files.systemd, &mut judged).is_some();
    if fstab && systemd && facts.live.is_some() {
        judged.steps.push(HostAct::ReloadUnits);
    }
    if systemd && masks(facts, &mut judged, &mut details) && facts.live.is_some() {
        judged.steps.push(HostAct::ReloadUnits);
    }
    if !details.is_empty() {
        judged.detail = details.join("; ");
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

/// A fact, if it is there. One that could not be read becomes a finding, and does not stop the other steps.
fn read<'a, T>(fact: &'a Known<T>, judged: &mut RowResult) -> Option<&'a T> {
    if let Known::Unknown(unread) = fact {
        judged.findings.extend(RowResult::unknown(unread).findings);
    }
    fact.yes()
}

/// Plans to turn off the active swap. In a container it belongs to the host, so it is only reported.
fn active(live: &LiveFacts, judged: &mut RowResult, details: &mut Vec<String>) {
    let Some(swaps) = read(&live.swaps, judged).filter(|swaps| !swaps.is_empty()) else { return };
    let paths: Vec<&str> = swaps.iter().map(|swap| swap.path.as_str()).collect();
    if let Some(manager) = read(&live.container, judged) {
        details.push(format!("active on {}, outside this {manager} container", few(&paths)));
        judged.findings.push((
            HostVerdict::Missing,
            format!("swap on {} belongs to the machine outside this {manager} container", few(&paths)),
            "turn it off there if you want it off; k3s runs with it".into(),
        ));
    } else if live.container.is_absent() {
        details.push(format!("active on {}", few(&paths)));
        for swap in swaps {
            judged.steps.push(HostAct::SwapOff { path: swap.path.clone(), priority: swap.priority });
        }
    }
}

/// Plans to comment out lines of type swap. True if a step was planned.
fn fstab(facts: &HostFacts, judged: &mut RowResult, details: &mut Vec<String>) -> bool {
    let Some(kept) = read(&facts.files.fstab, judged) else { return false };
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
    details.push(format!("{FSTAB} has {named}"));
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
fn masks(facts: &HostFacts, judged: &mut RowResult, details: &mut Vec<String>) -> bool {
    let mut names: BTreeSet<String> = BTreeSet::new();
    let mut planned = false;
    for config in read(&facts.files.zram, judged).into_iter().flatten() {
        let swaps = config.devices.iter().filter(|device| device.swap);
        names.extend(swaps.map(|device| swap_unit(&format!("/dev/{}", device.name))));
        // Mask a whole zram file only if all its devices are swap. Otherwise only their units are masked, below.
        if !config.devices.is_empty() && config.devices.iter().all(|device| device.swap) {
            planned |= mask(&config.override_path, &config.in_etc, judged);
        }
    }
    let Some(units) = read(&facts.files.units, judged) else { return planned };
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
        details.push(format!("started again by {}", few(&masked)));
    } else if planned {
        details.push("made by the zram generator".into());
    }
    planned || !masked.is_empty()
}

/// The units that systemd generates from fstab's swap lines, including lines that Muster has commented out.
/// So the plan is the same whether or not systemd has reread fstab, and a line that a script restores has no
/// effect.
fn named_by_fstab(facts: &HostFacts) -> Vec<String> {
    let Some(FileState::File { content, .. }) = facts.files.fstab.yes() else { return Vec::new() };
    let unit = |line: &str| match fstab_line(line.strip_prefix(render::FSTAB_MARK).unwrap_or(line)) {
        // Skip a name that is not UTF-8, because the derived unit name would be wrong. The unit that systemd
        // generated for it is masked anyway.
        FstabLine::Swap(spec) if !spec.contains(char::REPLACEMENT_CHARACTER) => {
            Some(swap_unit(&device_of(spec)))
        }
        _ => None,
    };
    fstab_lines(content.bytes()).filter_map(|(_, text)| unit(&text)).collect()
}

fn mask(path: &str, in_etc: &Known<FileState>, judged: &mut RowResult) -> bool {
    let before = read(in_etc, judged).cloned();
    if in_etc.is_unknown() || before.as_ref().is_some_and(FileState::masks) {
        return false;
    }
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
