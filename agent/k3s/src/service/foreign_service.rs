//! Handles k3s services that another tool, usually k3s's installer, has put on a member of the cluster. Muster
//! reports them, and never replaces one silently.

use std::path::PathBuf;

use muster_core::k3s::K3sRole;
use muster_core::types::{Known, Rule, Why, brief};
use muster_sys::edge::fs::{self, FsError};
use muster_sys::edge::systemd::UnitState;

use crate::Paths;
use crate::config::render::{WantedFile, is_musters_service};

/// k3s has one service for each role. If both are in use and exactly one is foreign, this returns its role.
pub fn find_competing_role(
    foreign_roles: &[K3sRole],
    server: &Known<UnitState>,
    agent: &Known<UnitState>,
) -> Option<K3sRole> {
    let in_use = |unit: &Known<UnitState>| unit.yes().is_some_and(|unit| unit.is_up() || unit.enabled);
    match foreign_roles {
        [role] if in_use(server) && in_use(agent) => Some(*role),
        _ => None,
    }
}

pub fn copy_path(paths: &Paths) -> PathBuf {
    paths.state_dir.join("replaced-k3s-service")
}

/// Keeps a copy of a foreign service file that is about to be replaced, if it gives k3s flags.
pub fn keep_copy(paths: &Paths, replacement: &WantedFile) -> Result<(), FsError> {
    let Some(bytes) = fs::read(&replacement.path)? else { return Ok(()) };
    let text = String::from_utf8_lossy(&bytes);
    if is_musters_service(&text) || list_flag_names(&text).is_empty() {
        return Ok(());
    }
    // Only root may read the copy, because it may hold a token.
    fs::write_atomic(&copy_path(paths), &bytes, 0o600)
}

/// A warning that lists the flags of a replaced service. It is shown for as long as the service's copy exists.
pub fn warn_of_replaced_service(paths: &Paths) -> Option<Why> {
    let copy = copy_path(paths);
    let bytes = fs::known_bytes(&copy).assume_absent("only a warning is lost")?;
    let flags = list_flag_names(&String::from_utf8_lossy(&bytes));
    Some(Why::new(
        Rule::K3sServiceForeign,
        format!(
            "another tool replaced k3s's service, and Muster put its own back. k3s starts without {}",
            flags.join(", ")
        ),
        format!("put what you need into muster.toml, then delete {}", copy.display()),
    ))
}

/// The names of the flags on the command line of a unit or an OpenRC script, without their values.
fn list_flag_names(service: &str) -> Vec<String> {
    let joined = service.replace("\\\r\n", " ").replace("\\\n", " ");
    let is_command = |line: &&str| line.starts_with("ExecStart=") || line.starts_with("command_args=");
    let words = joined.lines().map(str::trim).filter(is_command).flat_map(str::split_whitespace);
    let names = words.filter_map(|word| word.trim_matches(['\'', '"']).split('=').next());
    let mut flags: Vec<String> = names.filter(|name| name.starts_with("--")).map(brief).collect();
    flags.sort();
    flags.dedup();
    flags
}

#[cfg(test)]
mod tests {
    use muster_sys::edge::systemd::InitKind;

    use super::*;
    use crate::config::render::service_file;
    use crate::config::spec::K3sSpec;

    fn replaced(theirs: &str) -> Option<Why> {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let spec = K3sSpec { role: K3sRole::Server, keys: Default::default(), secrets: Vec::new() };
        let ours = service_file(InitKind::Systemd, &spec, &paths, &[]);
        for directory in [ours.path.parent().unwrap(), &paths.state_dir] {
            fs::create_directory(directory, 0o700).unwrap();
        }
        fs::write_atomic(&ours.path, theirs.as_bytes(), 0o644).unwrap();
        keep_copy(&paths, &ours).unwrap();
        warn_of_replaced_service(&paths)
    }

    #[test]
    fn the_flags_of_a_replaced_unit_are_named_without_their_values() {
        let unit = "[Service]\nExecStartPre=/bin/sh -c 'systemctl is-enabled --quiet x'\n\
                    ExecStart=/usr/local/bin/k3s \\\n    server \\\n\t'--disable' \\\n\t'traefik' \\\n\t'--token=hunter2' \\\n\n";
        assert!(replaced(unit).unwrap().detail.ends_with("without --disable, --token"));
    }

    #[test]
    fn a_unit_without_flags_loses_nothing() {
        assert_eq!(replaced("[Service]\nExecStart=/usr/local/bin/k3s server\n"), None);
    }

    #[test]
    fn a_foreign_service_is_ignored_only_while_musters_other_one_is_in_use() {
        let unit =
            |enabled| Known::Yes(UnitState { active: "inactive".into(), enabled, ..UnitState::default() });
        let server = [K3sRole::Server];
        assert_eq!(find_competing_role(&server, &unit(true), &unit(true)), Some(K3sRole::Server));
        assert_eq!(
            find_competing_role(&server, &unit(true), &unit(false)),
            None,
            "it took the place of Muster's"
        );
        assert_eq!(find_competing_role(&server, &unit(false), &unit(true)), None, "it is out of service");
        assert_eq!(find_competing_role(&[], &unit(true), &unit(true)), None);
    }
}
