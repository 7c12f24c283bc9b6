//! Improves the error for an unknown command or flag, such as one from another tool, by naming Muster's
//! equivalent.

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};
use muster_config::key_of_flag;

/// Commands that an operator may try, each group with the advice to print.
const ADVICE: [(&[&str], &str); 17] = [
    (
        &["init", "create", "install", "bootstrap"],
        "To form a cluster on this machine, or join one: muster up",
    ),
    (
        &["join", "add"],
        "To add a machine, on a server: muster invite | ssh root@ADDRESS sh. A machine that has the settings and the token joins with: muster up",
    ),
    (
        &["maintenance", "cordon", "hold", "freeze"],
        "To stop replacements, restarts and reboots in the cluster: muster pause. To keep new pods off a machine: kubectl cordon NAME",
    ),
    (&["unpause", "continue"], "To end a pause: muster resume"),
    (&["start", "enable"], "To start Muster on this machine: muster up"),
    (
        &["stop", "disable", "down"],
        "To stop Muster: systemctl stop muster (k3s keeps running). To take this machine out of its cluster: muster leave",
    ),
    (&["restart", "reload"], "To restart Muster: systemctl restart muster (k3s keeps running)"),
    (&["update"], "To upgrade k3s or Muster in the whole cluster: muster upgrade"),
    (
        &["delete", "destroy", "rm", "purge"],
        "To take a machine out of the cluster: muster remove NAME. To remove Muster and k3s from this one: muster uninstall",
    ),
    (
        &["logs", "journal"],
        "What happened to the cluster: muster log. What the service says: journalctl -u muster",
    ),
    (
        &["info", "nodes", "members", "peers", "list", "ps"],
        "To see the cluster and this machine: muster status",
    ),
    (
        &["check", "validate", "test"],
        "To check the settings: muster config check. To check the machine: muster doctor",
    ),
    (
        &["restore"],
        "To go back to a backup: muster recover --from latest. To recover from a lost quorum: muster recover",
    ),
    (
        &["bugreport", "bug-report", "diagnose", "debug"],
        "To write an archive for a bug report: muster support",
    ),
    (&["snapshot", "save"], "To make a backup now: muster backup now"),
    (&["kubectl", "get"], "On a server: k3s kubectl get nodes. The kubeconfig is /etc/rancher/k3s/k3s.yaml"),
    (
        &["drain"],
        "To drain a node: kubectl drain NODE --ignore-daemonsets. To take it out of the cluster for good: muster remove NODE",
    ),
];

const FLAG_ADVICE: [(&str, &str); 2] = [
    ("--kubeconfig", "From a workstation, use --ssh USER@MACHINE"),
    ("--server", "To run it on another machine, use --ssh USER@MACHINE. The number of servers is --servers"),
];

/// The advice for the unknown command or flag in this error. `None` leaves clap's own message.
pub(crate) fn find_advice(error: &Error) -> Option<String> {
    let read_context = |kind| match error.get(kind) {
        Some(ContextValue::String(name)) => Some(name.as_str()),
        _ => None,
    };
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let name = read_context(ContextKind::InvalidSubcommand)?;
            let lowercase = name.to_ascii_lowercase();
            if let Some((_, advice)) = ADVICE.iter().find(|(names, _)| names.contains(&lowercase.as_str())) {
                return Some(format!("there is no command {name}. {advice}"));
            }
            if error.get(ContextKind::SuggestedSubcommand).is_some() {
                return None;
            }
            let similar = find_similar_command(name)?;
            Some(format!("there is no command {name}. Did you mean muster {similar}?"))
        }
        ErrorKind::UnknownArgument => {
            let flag = read_context(ContextKind::InvalidArg)?;
            if let Some((_, advice)) = FLAG_ADVICE.iter().find(|(name, _)| *name == flag) {
                return Some(format!("this command does not take {flag}. {advice}"));
            }
            let key = key_of_flag(flag)?;
            Some(format!("there is no flag {flag}. Set {key} in /etc/muster/muster.toml"))
        }
        _ => None,
    }
}

/// The command that differs from this word by one typo.
fn find_similar_command(name: &str) -> Option<String> {
    let root = crate::command();
    let mut commands = root.get_subcommands().map(clap::Command::get_name);
    commands.find(|command| strsim::damerau_levenshtein(command, name) == 1).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_of_another_tool_leads_to_the_one_that_does_it() {
        let suggestion = |line: &str| {
            let parsed = crate::command().try_get_matches_from(line.split(' '));
            find_advice(&parsed.expect_err("no such command"))
        };
        for name in ["init", "join", "start", "stop", "update", "logs"] {
            let suggestion = suggestion(&format!("muster {name}")).expect("a way");
            assert!(suggestion.starts_with(&format!("there is no command {name}. ")), "{suggestion}");
        }
        assert!(suggestion("muster join 10.0.0.1 --token x").is_some());
        assert_eq!(
            suggestion("muster wyh").as_deref(),
            Some("there is no command wyh. Did you mean muster why?")
        );
        // clap handles longer words.
        assert_eq!(suggestion("muster statsu"), None);
        let zone = "there is no flag --zone. Set zone in /etc/muster/muster.toml";
        assert_eq!(suggestion("muster up --zone a").as_deref(), Some(zone));
        assert!(suggestion("muster backup list --kubeconfig a").unwrap().contains("--ssh"));
        assert!(suggestion("muster log --server a").unwrap().contains("--ssh"));
        assert_eq!(suggestion("muster status --nothing"), None);
        let known: Vec<String> =
            crate::command().get_subcommands().map(|c| c.get_name().to_owned()).collect();
        assert!(
            ADVICE.iter().flat_map(|(names, _)| *names).all(|name| !known.iter().any(|known| known == name))
        );
    }
}
