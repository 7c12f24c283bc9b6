//! Tests `--ssh` with both of its ends. A script plays ssh: it logs its arguments, and gives the last one to a
//! shell in another directory.
#![expect(clippy::disallowed_methods, reason = "the program is looked at from outside")]
#![allow(clippy::unwrap_used, reason = "it is a test")]

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use muster_core::gossip::Role;
use muster_core::status::testing::cluster;
use muster_core::types::Phase;

const SSH: &str = r#"#!/bin/sh
echo "$*" >>"$HOME/ssh.log"
for last; do :; done
echo "Welcome"
cd "$HOME/machine" && SSH_CONNECTION="10.0.0.9 50000 10.0.0.4 2222" exec sh -c "$last"
"#;

struct Workstation(tempfile::TempDir);

impl Workstation {
    fn new() -> Self {
        let workstation = Self(tempfile::tempdir().unwrap());
        for directory in ["bin", "machine"] {
            fs::create_dir(workstation.path(directory)).unwrap();
        }
        symlink(env!("CARGO_BIN_EXE_muster"), workstation.path("bin/muster")).unwrap();
        workstation.install("ssh", SSH);
        workstation.install("sudo", "#!/bin/sh\nexit 1\n");
        workstation
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Another process writes it: a file that a parallel test inherits open cannot be run.
    fn install(&self, name: &str, script: &str) {
        let mut shell = Command::new("sh");
        shell
            .args(["-c", r#"printf %s "$1" >"$0" && chmod +x "$0""#])
            .arg(self.path("bin").join(name))
            .arg(script);
        assert!(shell.status().unwrap().success());
    }

    fn run(&self, arguments: &[&str]) -> (Option<i32>, String, String) {
        self.run_with("", &[&["--ssh", "me@node4"], arguments].concat())
    }

    fn run_with(&self, variable: &str, arguments: &[&str]) -> (Option<i32>, String, String) {
        let machine = self.path("machine").display().to_string();
        let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
        command.env_clear().env("HOME", self.0.path()).env("MUSTER_CONFIG_DIR", &machine);
        command
            .env("PATH", format!("{}:/usr/bin:/bin", self.path("bin").display()))
            .current_dir(self.0.path());
        command
            .env("MUSTER_SSH", variable)
            .args(["--state-dir", &machine, "--run-dir", &machine])
            .args(arguments);

        let output = command.output().unwrap();
        (
            output.status.code(),
            String::from_utf8(output.stdout).unwrap(),
            String::from_utf8(output.stderr).unwrap(),
        )
    }

    fn logins(&self) -> Vec<String> {
        fs::read_to_string(self.path("ssh.log")).unwrap().lines().map(str::to_owned).collect()
    }
}

#[test]
fn output_and_exit_codes_are_those_of_the_machine() {
    let workstation = Workstation::new();

    let (code, output, errors) = workstation.run(&["token", "new"]);
    assert_eq!((code, output.lines().count(), &*errors), (Some(0), 1, ""));

    let (code, _, errors) = workstation.run(&["status"]);
    assert!(code == Some(1) && errors.contains("muster up") && errors.contains("--ssh me@node4"), "{errors}");
    assert_eq!(workstation.run(&["status", "--nothing"]).0, Some(2));
}

#[test]
fn help_opens_no_connection() {
    let workstation = Workstation::new();

    for (code, output, _) in
        [workstation.run(&["status", "--help"]), workstation.run_with("me@node4", &["backup", "-h"])]
    {
        assert!(code == Some(0) && output.contains("Usage:"), "{output}");
    }
    assert!(fs::read(workstation.path("ssh.log")).is_err());
}

#[test]
fn what_the_user_types_reaches_no_shell() {
    let workstation = Workstation::new();
    let typed = "a'b\" $(echo c) `echo d`; \\e";

    let (_, _, errors) = workstation.run(&["why", "--explain", typed]);
    assert!(errors.contains(typed), "{errors}");
    assert!(!workstation.logins().concat().contains("explain"));
}

#[test]
fn only_a_command_for_servers_is_passed_on() {
    let workstation = Workstation::new();
    let mut status = cluster();
    status.node.role = Role::Agent;
    status.peers[0].phase = Phase::Degraded;
    fs::write(workstation.path("machine/status.json"), serde_json::to_vec(&status).unwrap()).unwrap();
    let server = status.peers[1].address;

    let (_, _, errors) = workstation.run(&["backup", "list"]);
    let logins = workstation.logins();
    assert!(errors.contains(&format!("runs on {server}")) && logins.len() == 2, "{errors}");
    for option in [
        &*format!("HostName={server}"),
        &format!("HostKeyAlias=[{server}]:2222"),
        "ProxyJump=me@node4",
        "Port=2222",
    ] {
        assert!(logins[1].contains(option), "{logins:?}");
    }

    workstation.run(&["recover"]);
    assert_eq!(workstation.logins().len(), 3);

    status.peers[1].phase = Phase::Degraded;
    fs::write(workstation.path("machine/status.json"), serde_json::to_vec(&status).unwrap()).unwrap();
    workstation.run(&["backup", "list"]);
    assert_eq!(workstation.logins().len(), 4, "in an outage, the agent shows its own backups");
}

#[test]
fn files_are_those_of_the_workstation_and_none_stays_behind() {
    let workstation = Workstation::new();
    fs::write(workstation.path("machine/job.yaml"), "").unwrap();
    fs::write(workstation.path("copy"), "mine").unwrap();

    let (code, _, errors) = workstation.run(&["config", "put", "job.yaml"]);
    assert!(code == Some(1) && errors.contains("cannot read job.yaml"), "{errors}");

    let (code, _, errors) = workstation.run(&["backup", "get", "latest", "--to", "copy"]);
    assert!(code == Some(1) && errors.contains("copy exists already"), "{errors}");

    fs::write(workstation.path("job.yaml"), "kind: Job").unwrap();
    let (_, _, errors) = workstation.run(&["config", "put", "job.yaml"]);
    assert!(!errors.contains("cannot read job.yaml"), "{errors}");
    assert_eq!(fs::read_dir(workstation.path("machine")).unwrap().count(), 1);
}

#[test]
fn a_failure_of_the_connection_is_named() {
    let workstation = Workstation::new();
    let started = r#"echo "muster relay 1"; read -r request; echo '{"start":{"only_shows":false,"prints_secret":false}}'"#;

    for (script, wanted) in [
        ("exit 255".to_owned(), "cannot log in"),
        ("exit 127".to_owned(), "not installed"),
        ("echo 'Please login as the user debian'; echo; exit 142".to_owned(), "as the user debian"),
        ("exit 2".to_owned(), "0.8.0"),
        (format!("{started}; exit 255"), "A change that has begun continues"),
    ] {
        workstation.install("ssh", &format!("#!/bin/sh\n{script}\n"));
        let (code, _, errors) = workstation.run(&["resume"]);
        assert!(code == Some(1) && errors.contains(wanted), "{errors}");
    }
}

#[test]
fn a_command_that_waits_continues_after_a_lost_connection_and_is_not_sent_twice() {
    let workstation = Workstation::new();
    // The first login hands out a ticket and is cut off, the second fails, and the third gets the result.
    let script = r#"#!/bin/sh
echo login >>"$HOME/ssh.log"
logins=$(wc -l <"$HOME/ssh.log")
[ $logins = 2 ] && exit 255
echo "muster relay 1"; read -r request; echo "$request" >"$HOME/request"
echo '{"start":{"only_shows":false,"prints_secret":false,"has_tickets":true}}'
[ $logins = 1 ] && printf 'begun\n\000"ticket"\n' && exit 255
echo ended; exit 3
"#;
    workstation.install("ssh", script);

    let (code, output, errors) = workstation.run(&["reboot", "--all", "--yes", "--wait"]);
    assert_eq!((code, &*output), (Some(3), "begun\nended\n"), "{errors}");
    let request = fs::read_to_string(workstation.path("request")).unwrap();
    assert!(request.contains(r#"{"arguments":[],"#) && request.contains(r#""ticket":"ticket""#), "{request}");
}

#[test]
fn the_variable_takes_the_place_of_the_flag() {
    let workstation = Workstation::new();

    let (_, _, errors) = workstation.run_with("me@node5", &["status"]);
    assert!(errors.contains("muster up") && !errors.contains("add --ssh"), "{errors}");
    assert_eq!(workstation.run_with("me@node5", &["token", "new"]).0, Some(0));
    workstation.run_with("me@node5", &["status", "--ssh", "me@node4"]);

    let logins = workstation.logins();
    assert!(
        matches!(&logins[..], [first, second] if first.contains("me@node5") && second.contains("me@node4"))
    );
}

#[test]
fn only_a_status_that_needs_a_person_explains_how_to_run_commands() {
    let workstation = Workstation::new();
    let now = muster_sys::edge::clock::wall_seconds();

    for (written_unix, explains) in [(now, false), (now - 3_600, true)] {
        let mut status = cluster();
        status.written_unix = written_unix;
        status.wanted.backup_seconds = 0;
        status.backup = None;
        status.why[0].next = "for details: muster why".into();
        fs::write(workstation.path("machine/status.json"), serde_json::to_vec(&status).unwrap()).unwrap();

        let (_, output, errors) = workstation.run(&["status"]);
        assert!(output.contains("muster why"), "{output}");
        assert_eq!(errors.contains("add --ssh"), explains, "{output}{errors}");
    }
}
