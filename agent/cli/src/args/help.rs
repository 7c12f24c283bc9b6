//! The first page of the help, with the commands grouped by task, and the completions for shells.

use std::fmt::Write;

use muster_client::cli::DONE;

/// Each task with its commands. The texts fit 80 columns; `muster COMMAND --help` has the full ones.
const TASKS: &[(&str, &[(&str, &str)])] = &[
    (
        "Watch the cluster",
        &[
            ("status", "Show the machines and their problems"),
            ("why", "Explain what this machine is waiting for"),
            ("health", "Check this machine or the cluster, with an exit code"),
            ("log", "Show the cluster's events"),
            ("metrics", "Print metrics, alert rules and a dashboard"),
            ("support", "Create a support bundle for a bug report"),
        ],
    ),
    (
        "Maintain the cluster",
        &[
            ("config", "Show, check or change the settings"),
            ("upgrade", "Upgrade k3s or Muster on all machines"),
            ("pause", "Suspend replacements, restarts and reboots"),
            ("resume", "End a pause"),
            ("reboot", "Drain and reboot machines, one at a time"),
            ("retry", "Retry what this machine has given up on"),
            ("backup", "Create, list and test etcd backups"),
            ("secrets", "Rotate the Secrets encryption key"),
            ("address", "Configure a load balancer for the API"),
            ("drill", "Simulate a failure, and measure what clients notice"),
        ],
    ),
    (
        "Create and grow a cluster",
        &[
            ("up", "Create or join a cluster on this machine"),
            ("invite", "Print a script that joins another machine"),
            ("user-data", "Generate cloud-init user-data for a new cluster"),
            ("kubeconfig", "Print a kubeconfig with an expiring certificate"),
            ("token", "Generate, show or rotate the cluster token"),
            ("doctor", "Check whether this machine can run k3s"),
            ("adopt", "Check or take over an existing k3s cluster"),
        ],
    ),
    (
        "Remove machines",
        &[
            ("remove", "Drain a machine, and remove it from the cluster"),
            ("leave", "Drain this machine, and leave the cluster"),
            ("uninstall", "Remove Muster and k3s from this machine"),
        ],
    ),
    (
        "Repair a cluster",
        &[
            ("recover", "Recover from a lost quorum, or restore a backup"),
            ("rebind", "Bind a claim to the copy of its volume on this machine"),
            ("reset", "Rejoin the cluster as a new node"),
            ("fold", "Repair a split cluster"),
            ("founding", "Inspect or restart the cluster's bootstrap"),
            ("discover", "Show which peers respond"),
            ("discarded", "List or delete data that was moved aside"),
        ],
    ),
    (
        "Hosts and images",
        &[
            ("plan", "Show what apply would change on this host"),
            ("apply", "Prepare this host for k3s"),
            ("revert", "Undo what Muster changed on this host"),
            ("image", "Prepare or check a machine image"),
            ("run", "Run Muster in the foreground, as its service does"),
            ("completion", "Generate shell completions"),
            ("version", "Print the version and its commit"),
        ],
    ),
];

const OPTIONS: &str = "  -o json          Print JSON, as do --output json and MUSTER_OUTPUT=json
  --ssh USER@HOST  Run the command on that machine, from a workstation
  -h, --help       Print help, also after a command
  -V, --version    Print the version
  For flags such as --servers and --token-file: muster help settings";

/// Replaces clap's flat list of commands with the groups in `TASKS`.
pub(crate) fn group_commands(command: clap::Command) -> clap::Command {
    let styles = command.get_styles();
    let (header, literal) = (*styles.get_header(), *styles.get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (task, commands) in TASKS {
        let _ = write!(template, "\n{header}{task}:{header:#}\n");
        for (name, text) in *commands {
            let _ = writeln!(template, "  {literal}{name:<12}{literal:#}{text}");
        }
    }
    let _ = write!(template, "\n{header}Options:{header:#}\n{OPTIONS}{{after-help}}");
    command.help_template(template)
}

/// Adds `muster help settings`. It is not a command, so manual pages and completions leave it out.
pub(crate) fn add_settings_topic(command: clap::Command) -> clap::Command {
    let topic = clap::Command::new("settings")
        .about("Every command takes these flags. They override /etc/muster/muster.toml.")
        .help_template("{about-with-newline}\n{all-args}")
        .arg_required_else_help(true)
        .hide(true);

    command.subcommand(topic)
}

pub(crate) fn completion(shell: clap_complete::Shell) -> anyhow::Result<u8> {
    // Generate into a buffer, because the generator panics when it cannot write.
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut crate::command(), "muster", &mut script);
    print!("{}", String::from_utf8_lossy(&script));
    Ok(DONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let root = crate::command();
        let mut shown: Vec<&str> =
            root.get_subcommands().filter(|one| !one.is_hide_set()).map(clap::Command::get_name).collect();
        let mut grouped: Vec<&str> =
            TASKS.iter().flat_map(|(_, commands)| *commands).map(|(name, _)| *name).collect();
        shown.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, shown);
    }

    fn render_help(line: &str) -> String {
        add_settings_topic(crate::command()).try_get_matches_from(line.split(' ')).unwrap_err().to_string()
    }

    #[test]
    fn the_first_page_fits_70_lines_of_80_columns() {
        let help = render_help("muster --help");

        assert!(help.lines().count() <= 70 && help.lines().all(|line| line.len() <= 80), "{help}");
    }

    #[test]
    fn the_topic_of_settings_describes_them_in_plain_text() {
        let help = render_help("muster help settings");

        assert!(help.contains("Name of the cluster") && !help.contains('`'), "{help}");
    }

    #[test]
    fn the_commands_for_new_machines_show_how_to_name_a_pool() {
        for line in
            ["muster invite -h", "muster invite --help", "muster user-data -h", "muster user-data --help"]
        {
            assert!(render_help(line).contains("--pool <NAME>"), "{line}");
        }
    }

    #[test]
    fn the_help_of_founders_shows_a_form_that_the_flag_takes() {
        for help in ["muster up -h", "muster help settings"].map(render_help) {
            assert!(
                help.contains("10.0.0.11,10.0.0.12,10.0.0.13") && !help.contains("[\"10.0.0.11\""),
                "{help}"
            );
        }
    }
}
