//! What `MUSTER_SSH` means for a command line. A command that changes a machine or a cluster never ignores it. The
//! words are not parsed, because the machine may know commands that this binary lacks. Those go to the machine.

use std::ffi::OsString;

use super::FLAG;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Honour,
    /// The command has `--ssh`, or it changes no machine and needs none.
    Ignore,
    /// The command would change this instead, so it is unclear which of the two is meant.
    Refuse(&'static str),
}

pub(super) fn decide(arguments: &[OsString]) -> Decision {
    let words: Vec<_> =
        arguments.iter().map(|word| word.to_string_lossy()).take_while(|word| word != "--").collect();
    let has = |flag: &str| words.iter().any(|word| word.split('=').next() == Some(flag));
    if has(FLAG) {
        return Decision::Ignore;
    }

    // Find the subcommands. Every flag that may precede them takes a value, which is skipped.
    let takes_value = |word: &str| word == "-o" || (word.starts_with("--") && !word.contains('='));
    let is_flag_or_value = |at: usize| words[at].starts_with('-') || (at > 0 && takes_value(&words[at - 1]));
    let mut subcommands = (0..words.len()).filter(|at| !is_flag_or_value(*at)).map(|at| &*words[at]);
    let command = (subcommands.next().unwrap_or("help"), subcommands.next().unwrap_or_default());

    let has_kubeconfig = has("--kubeconfig") || has("--context");
    match command {
        ("image", "seal") => Decision::Refuse("the files below --root on this computer"),
        ("remove" | "reboot", _) if has_kubeconfig => Decision::Refuse("the cluster of --kubeconfig"),

        ("user-data" | "image" | "completion" | "version" | "help", _) | ("token", "new") => Decision::Ignore,
        ("status" | "why" | "health" | "log", _) if has_kubeconfig => Decision::Ignore,
        ("status" | "why" | "health" | "kubeconfig", _)
        | ("token", "worker")
        | ("config", "check")
        | ("backup", "list" | "show" | "verify" | "get")
            if has("--token-file") =>
        {
            Decision::Ignore
        }
        _ => Decision::Honour,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decide_line(line: &str) -> Decision {
        decide(&Vec::from_iter(line.split(' ').map(OsString::from)))
    }

    #[test]
    fn the_variable_applies_unless_the_command_needs_no_machine_or_names_its_cluster() {
        for line in [
            "status",
            "--output json backup now",
            "token rotate",
            "--cluster version why",
            "config set a -- --ssh",
        ] {
            assert_eq!(decide_line(line), Decision::Honour, "{line}");
        }
        for line in [
            "--version",
            "--output json version",
            "--output=json token new",
            "user-data",
            "status --kubeconfig=admin.yaml",
            "status --context a",
            "why --server 10.0.0.1 --token-file token",
            "why --ssh other",
            "backup verify cluster.backup --token-file token",
            "image verify --root /mnt",
        ] {
            assert_eq!(decide_line(line), Decision::Ignore, "{line}");
        }
    }

    #[test]
    fn no_flag_makes_a_change_run_on_the_workstation() {
        for line in [
            "recover --from cluster.backup --token-file token --yes",
            "--token-file=token up --servers 1",
            "uninstall --token-file token",
            "token rotate --token-file token",
            "rebind shop/data --kubeconfig admin.yaml --yes",
        ] {
            assert_eq!(decide_line(line), Decision::Honour, "{line}");
        }
        for line in [
            "image seal --root / --this-machine",
            "remove node1 --kubeconfig a",
            "reboot --all --kubeconfig=a",
        ] {
            assert!(matches!(decide_line(line), Decision::Refuse(_)), "{line}");
        }
    }
}
