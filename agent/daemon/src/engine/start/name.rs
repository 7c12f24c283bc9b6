//! Chooses the node's name.

use muster_core::config::Settings;
use muster_core::decide::standstill::{NAME_THE_NODE, unfit_name};
use muster_core::k3s::fault::K3sFault;
use muster_core::ledger::Data;
use muster_core::types::{Known, Rule, Unread, Why};
use muster_k3s::Paths;
use muster_k3s::config::unreadable;
use muster_sys::edge::fs;

use super::saved::{read_generated_config, read_operators_config, read_saved_record};

/// The node's name. Fails while a configuration file of k3s that may hold the name cannot be read.
pub(super) fn choose_name(settings: &Settings) -> Result<String, Why> {
    let paths = Paths::of(settings);
    let is_member = || read_saved_record(settings).is_some_and(|record| record.is_member());
    // A cluster member must keep its name and address, which are in k3s's configuration, so that must be readable.
    if let Known::Unknown(unread) = fs::known_bytes(&paths.config())
        && is_member()
    {
        return Err(K3sFault::Unreadable(unread).why());
    }
    if let Some(name) = read_member_name(settings) {
        return Ok(name);
    }
    if settings.node_name.is_none() {
        ensure_k3s_config_parses(&paths, is_member()).map_err(|unread| K3sFault::Unreadable(unread).why())?;
    }
    node_name(settings)
}

/// The name with which k3s is set up on this machine. A member keeps it when its host gets another one: its
/// Node, and the volumes that are bound to it, have that name. It also keeps it when its data is moved aside.
/// `None` if `node-name` is set, or if the machine has never joined: it may have been renamed to resolve a conflict.
pub(crate) fn read_member_name(settings: &Settings) -> Option<String> {
    let is_member = |data: &Data| {
        matches!(data, Data::Provisional { .. } | Data::Member { .. } | Data::Recovering { .. })
    };
    if settings.node_name.is_some() {
        return None;
    }
    let name_in_ledger = || read_saved_record(settings)?.node_name;
    read_generated_config(settings, is_member).and_then(|file| file.node_name).or_else(name_in_ledger)
}

/// Fails if a configuration file of k3s does not parse. That file may name this node, so the host name must not be
/// used instead.
fn ensure_k3s_config_parses(paths: &Paths, is_member: bool) -> Result<(), Unread> {
    let path = paths.config();
    let parse = |text: String| Known::of_result(path.display().to_string(), muster_k3s::parse_config(&text));
    if is_member {
        fs::known_text(&path).and_then(parse).into_result()?;
    }
    unreadable::find_operators_file_fault(paths).map_or(Ok(()), Err)
}

/// The node's name, lower-cased as Kubernetes wants it.
pub fn node_name(settings: &Settings) -> Result<String, Why> {
    let configured = settings.node_name.clone().or_else(|| read_operators_config(settings)?.node_name);
    let name = match configured {
        Some(name) => name,
        None => nix::unistd::gethostname()
            .map_err(|error| {
                Why::new(Rule::HostName, format!("the host name cannot be read: {error}"), "set node-name")
            })?
            .to_string_lossy()
            .into_owned(),
    };
    muster_config::node_name_of_host(&name)
        .map_err(|reason| Why::new(Rule::HostName, unfit_name(&name, &reason.to_string()), NAME_THE_NODE))
}

#[cfg(test)]
mod tests {
    use muster_core::founding::testing::certificate;
    use muster_core::gossip::Role;

    use super::*;
    use crate::engine::testing::{put_file, with_engine};

    #[test]
    fn the_host_name_does_not_replace_a_name_in_a_file_that_does_not_parse() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        fs::create_directory(&paths.config_dir(), 0o700).unwrap();
        let starts = |text: &str| {
            fs::write_atomic(&paths.config(), text.as_bytes(), 0o600).unwrap();
            [false, true].map(|is_member| ensure_k3s_config_parses(&paths, is_member).is_ok())
        };
        let broken = "node-name: db1\ntls-san: [a\n";
        assert_eq!(starts("node-name: db1\n"), [true, true]);
        assert_eq!(starts(broken), [false, false]);
        let musters = format!("{}\n{broken}", muster_k3s::config::config_file::MARK);
        assert_eq!(starts(&musters), [true, false], "a new machine writes it again");
    }

    #[test]
    fn a_member_keeps_its_name_and_does_not_start_while_the_file_with_it_is_unreadable() {
        with_engine(async |real, _| {
            let (settings, config) =
                (Settings { node_name: None, ..real.settings.clone() }, real.k3s.paths.config());
            let named = Settings { node_name: Some("Set".into()), ..settings.clone() };
            put_file(&config, "node-name: db1\n");
            assert_eq!([&settings, &named].map(|one| choose_name(one).unwrap()), ["db1", "set"]);

            fs::remove(&config).unwrap();
            fs::create_directory(&config, 0o700).unwrap();
            assert_eq!(choose_name(&named).unwrap(), "set");
            real.edit_record(|record| {
                record.certificate = Some(certificate(2));
                record.data = Data::member(Role::Server, &certificate(2));
                record.node_name = Some("kept".into());
            });
            assert!(choose_name(&named).is_err());

            fs::remove_tree(&config).unwrap();
            assert_eq!(choose_name(&settings).unwrap(), "kept");
        });
    }
}
