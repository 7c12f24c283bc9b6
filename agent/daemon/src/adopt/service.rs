//! Inspects the systemd service with which another tool runs k3s here, and adds the gate to it. It also finds
//! that k3s's data directory and Node name.

use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow};
use muster_config::texts;
use muster_core::k3s::K3sRole;
use muster_core::k3s::facts::ForeignKind;
use muster_core::types::{Known, Secret, brief};
use muster_k3s::Paths;
use muster_k3s::config::conflicts;
use muster_k3s::config::extra_files::{extra_config_files, text_for_k3s};
use muster_k3s::config::own::operators_files;
use muster_k3s::config::render::{WantedFile, is_musters_service, unit_path};
use muster_k3s::facts::find_conflicting_unit_settings;
use muster_sys::edge::fs;
use x509_parser::pem::Pem;

use super::command_line;

/// The keys that k3s's installer writes. Muster's unit has them too, so replacing the unit does not lose them.
const USUAL_KEYS: &str = "Description Documentation Type KillMode Delegate User LimitNOFILE LimitNPROC LimitCORE \
                          TasksMax TimeoutStartSec Restart RestartSec WantedBy ExecStart";
/// As in systemd, `%N` stands for the unit's name.
const USUAL_ENVIRONMENT_FILES: [&str; 3] =
    ["/etc/systemd/system/%N.service.env", "/etc/default/%N", "/etc/sysconfig/%N"];

pub fn unit_file(paths: &Paths, role: K3sRole) -> PathBuf {
    paths.root.join(format!("etc/systemd/system/{}.service", role.service()))
}

/// The text of a unit that Muster did not write.
pub fn foreign_unit(paths: &Paths, role: K3sRole) -> Known<String> {
    let text = text_for_k3s(&unit_file(paths, role));
    text.and_then(|text| if is_musters_service(&text) { Known::Absent } else { Known::Yes(text) })
}

/// The drop-in that makes the unit run the gate. With `to_etcd`, it also makes k3s migrate from sqlite to etcd.
pub fn gate_drop_in(paths: &Paths, role: K3sRole, to_etcd: bool) -> WantedFile {
    let [muster, state, data] =
        [&paths.muster, &paths.state_dir, &paths.data_dir].map(|path| unit_path(path));
    let text = format!(
        "# Written by muster adopt. To remove it: muster adopt --undo\n[Service]\n\
         ExecCondition={muster} gate {role} --watched --state-dir {state} --k3s-data-dir {data}\n{}",
        if to_etcd { "Environment=K3S_CLUSTER_INIT=true\n" } else { "" }
    );
    WantedFile { path: gate_drop_in_path(paths, role), content: Secret::new(text), mode: 0o644 }
}

pub(super) fn gate_drop_in_path(paths: &Paths, role: K3sRole) -> PathBuf {
    unit_file(paths, role).with_extension("service.d").join("50-muster-gate.conf")
}

pub fn remove_gate(paths: &Paths, role: K3sRole) -> anyhow::Result<()> {
    let path = gate_drop_in_path(paths, role);
    fs::remove_synced(&path)?;
    // The directory stays if it has other drop-ins.
    let _ = fs::remove_directory(fs::directory_of(&path));
    Ok(())
}

/// Whether k3s's installer writes such a line, so that nothing is lost when Muster replaces the unit.
fn is_usual_line(key: &str, value: &str, service: &str) -> bool {
    match key {
        "Wants" | "After" => {
            value.split_whitespace().all(|unit| ["network.target", "network-online.target"].contains(&unit))
        }
        "ExecStartPre" => value.contains("modprobe") || value.contains("nm-cloud-setup"),
        "EnvironmentFile" => {
            let expand = |path: &str| path.trim_start_matches('-').replace("%N", service);
            USUAL_ENVIRONMENT_FILES.iter().any(|usual| expand(usual) == expand(value))
        }
        _ => USUAL_KEYS.split_whitespace().any(|usual| usual == key),
    }
}

/// Lists what would be lost or harmed if Muster's unit replaced this one. Each text is a sentence without
/// its subject: the caller puts the node's name in front.
pub fn refusals(paths: &Paths, role: K3sRole) -> anyhow::Result<Vec<String>> {
    let file = unit_file(paths, role);
    let text = foreign_unit(paths, role).required(&format!("{} is gone", file.display()))?;
    let joined_text = text.replace("\\\n", " ");
    let lines: Vec<(&str, &str)> = joined_text
        .lines()
        .filter(|line| !line.trim_start().starts_with(['#', ';']))
        .filter_map(|line| line.split_once('=').map(|(key, value)| (key.trim(), value.trim())))
        .collect();
    let unit = ForeignUnit { file: &file, text: &text, lines };

    let mut found = unit.list_unusual_lines(paths, role);
    if !unit.lines.contains(&("KillMode", "process")) {
        found.push(format!(
            "lacks KillMode=process in {}, so a restart of k3s would end its pods. Add it",
            file.display()
        ));
    }
    found.extend(unit.list_command_mistakes(paths));
    found.extend(list_drop_in_conflicts(paths, role)?);
    Ok(found)
}

struct ForeignUnit<'a> {
    file: &'a Path,
    text: &'a str,
    /// The key and value of each setting, with continued lines joined.
    lines: Vec<(&'a str, &'a str)>,
}

impl ForeignUnit<'_> {
    /// A refusal for each line that would be lost with this unit.
    fn list_unusual_lines(&self, paths: &Paths, role: K3sRole) -> Vec<String> {
        let shown_path = self.file.display();
        let mut found = Vec::new();
        for (key, value) in
            self.lines.iter().filter(|(key, value)| !is_usual_line(key, value, role.service()))
        {
            let location = self.locate(key, value);
            found.push(match find_conflicting_unit_settings(value).first() {
                Some(name) => {
                    format!("sets {name} in {location}. Move that setting into {}", paths.config().display())
                }
                None => format!(
                    "has {} in {location}, and Muster replaces that file. Move the line, with its [section], into {shown_path}.d/own.conf",
                    brief(key)
                ),
            });
        }
        found
    }

    /// The refusals that concern the command in the last `ExecStart`.
    fn list_command_mistakes(&self, paths: &Paths) -> Vec<String> {
        let command =
            self.lines.iter().rfind(|(key, _)| *key == "ExecStart").map_or("", |(_, command)| command);
        let words = command_line::split_words(command);
        let location = self.locate("ExecStart", command);
        let binary = paths.binary.display().to_string();

        let mut found = Vec::new();
        if words.first() != Some(&binary) {
            found.push(format!(
                "does not run k3s from {binary}. Copy k3s there, and begin the command in {location} with that path"
            ));
        }
        if let Some(mistake) = command_line::describe_stray_word(&words) {
            found.push(format!("has a mistake in {location}: {mistake}"));
        }
        found
    }

    /// `file:line` of a setting. Only the value's first word is compared, because the rest may be on further lines.
    fn locate(&self, key: &str, value: &str) -> String {
        let first_word = value.split(' ').next().unwrap_or_default();
        let index = self
            .text
            .lines()
            .position(|line| line.trim_start().starts_with(key) && line.contains(first_word));
        format!("{}:{}", self.file.display(), index.unwrap_or(0) + 1)
    }
}

fn list_drop_in_conflicts(paths: &Paths, role: K3sRole) -> anyhow::Result<Vec<String>> {
    let mut found = Vec::new();
    for (kind, path) in extra_config_files(paths).into_result()?.unwrap_or_default() {
        if kind == ForeignKind::UnitDropIn && path != gate_drop_in_path(paths, role) {
            let text = text_for_k3s(&path).into_result()?.unwrap_or_default();
            for key in find_conflicting_unit_settings(&text) {
                found.push(format!(
                    "has {key} in {}, which would contradict Muster. Move that setting into {}, and remove it there",
                    path.display(),
                    paths.config().display()
                ));
            }
        }
    }
    Ok(found)
}

/// The data directory that k3s's unit or files name.
pub fn data_dir(paths: &Paths, role: K3sRole) -> Option<PathBuf> {
    let in_unit = foreign_unit(paths, role)
        .assume_absent("the adoption refuses an unreadable unit")
        .and_then(|unit| conflicts::parse_unit_flags(&unit).remove("data-dir"));
    let in_files =
        || operators_files(paths).into_iter().rev().find_map(|mut file| file.keys.remove("data-dir"));
    let value = in_unit.or_else(in_files)?;
    texts(&value).pop().map(PathBuf::from)
}

/// The name of this machine's Node, from its kubelet's certificate.
pub fn node_name(data_dir: &Path) -> anyhow::Result<String> {
    let path = data_dir.join("agent/client-kubelet.crt");
    let text =
        fs::read(&path)?.with_context(|| format!("k3s has no Node here: {} is missing", path.display()))?;
    let name = || {
        let pem = Pem::iter_from_buffer(&text).next()?.ok()?;
        let certificate = pem.parse_x509().ok()?;
        let subject = certificate.subject().iter_common_name().next()?.as_str().ok()?;
        muster_config::node_name(subject.strip_prefix("system:node:")?).ok()
    };
    name().ok_or_else(|| anyhow!("{} names no Node", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_musters_unit_lacks_is_named() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths { binary: "/usr/local/bin/k3s".into(), ..Paths::under(root.path()) };
        let gate = gate_drop_in(&paths, K3sRole::Agent, false);
        muster_k3s::config::place::put(std::slice::from_ref(&gate)).unwrap();
        let messages = |unit: &str| {
            fs::write_atomic(&unit_file(&paths, K3sRole::Agent), unit.as_bytes(), 0o644).unwrap();
            refusals(&paths, K3sRole::Agent).unwrap().join("; ")
        };
        let usual = "[Service]\nEnvironmentFile=-/etc/default/%N\n# Note=1\nKillMode=process\n\
                     ExecStartPre=-/sbin/modprobe overlay\nExecStart=/usr/local/bin/k3s \\\n agent \\\n '--data-dir=/k3s'\n";
        assert_eq!(messages(usual), "");
        assert_eq!(data_dir(&paths, K3sRole::Agent), Some("/k3s".into()));
        assert_eq!(messages(&usual.replace('\n', "\r\n")), "");
        let proxy = messages(&format!("{usual}Environment=HTTPS_PROXY=http://me:hunter2@proxy\n"));
        assert!(proxy.starts_with("has Environment in") && !proxy.contains("hunter2"), "{proxy}");
        assert!(proxy.contains("k3s-agent.service:9,"), "{proxy}");
        assert!(messages(&usual.replace(" agent ", " agent agent ")).contains(".service:6: k3s ignores"));
        assert_eq!(messages(&format!("After=network.target\n{usual}")), "");
        assert!(messages(&format!("{usual}Environment=K3S_TOKEN=a\n")).ends_with("config.yaml"));
        assert!(messages(&usual.replace("=process", "=mixed")).contains("end its pods"));
        assert!(messages(&usual.replace("/usr/local/bin", "/opt")).contains("does not run k3s from"));
        fs::write_atomic(&gate.path.with_file_name("own.conf"), b"[Service]\nExecStart=\n", 0o644).unwrap();
        assert!(messages(usual).starts_with("has ExecStart in"));
    }
}
