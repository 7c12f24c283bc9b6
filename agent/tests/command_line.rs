//! Tests the program as a person or a script calls it: its output, its exit codes, and its behaviour when
//! nobody reads the output.
#![expect(
    clippy::disallowed_methods,
    reason = "the program is looked at from outside, with the tools of a shell"
)]

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// The program with an empty configuration directory, and without the variables of the tests' shell.
fn muster(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_muster"));
    command.env_clear().env("MUSTER_CONFIG_DIR", directory).current_dir(directory).args(line.split(' '));
    command
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn run(command: &mut Command) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = command.output().expect("the program runs");
    (status.code(), text(&stdout), text(&stderr))
}

#[test]
fn the_version_names_the_commit_only_where_no_released_program_reads_it() {
    let directory = tempfile::tempdir().unwrap();
    let printed = |line: &str| run(&mut muster(directory.path(), line)).1;
    let plain = format!("muster {}", env!("CARGO_PKG_VERSION"));
    assert_eq!(printed("--version"), format!("{plain}\n"));
    let commit = option_env!("MUSTER_COMMIT").map(|commit| format!(" (commit {commit})")).unwrap_or_default();
    assert_eq!(printed("version"), format!("{plain}{commit}\n"));
    let json: serde_json::Value = serde_json::from_str(&printed("version --output json")).unwrap();
    assert_eq!(json["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(json["commit"].as_str(), option_env!("MUSTER_COMMIT"));
}

#[test]
fn a_full_output_is_an_error_and_no_panic() {
    let directory = tempfile::tempdir().unwrap();
    for line in ["version", "token new", "config show --state-dir /nowhere"] {
        let full = File::options().write(true).open("/dev/full").unwrap();
        let (code, _, errors) = run(muster(directory.path(), line).stdout(full));
        assert_eq!(code, Some(1), "{line}: {errors}");
        assert!(!errors.contains("panicked"), "{line}: {errors}");
    }
}

/// The reader goes away after the beginning, as `| head -1` does.
#[test]
fn a_closed_output_never_ends_a_change_half_way() {
    let image = || {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("etc")).unwrap();
        fs::write(
            root.path().join("etc/fstab"),
            "/dev/sda1 / ext4 defaults 0 1\n/swapfile none swap sw 0 0\n",
        )
        .unwrap();
        root
    };
    let directory = tempfile::tempdir().unwrap();
    // Only the image's own configuration counts, and it has none.
    let apply = |root: &Path| {
        let mut command = muster(directory.path(), &format!("apply --servers 1 --root {}", root.display()));
        command.env_remove("MUSTER_CONFIG_DIR");
        command
    };
    let (read, closed) = (image(), image());
    let whole = apply(read.path()).output().unwrap();
    let mut child = apply(closed.path()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap();
    drop(child.stdout.take());
    assert_eq!(child.wait().unwrap().code(), whole.status.code(), "{}", text(&whole.stderr));
    let files = |root: &Path| {
        let fstab = fs::read_to_string(root.join("etc/fstab")).unwrap();
        let made = root.join("etc/sysctl.d/90-muster.conf").exists();
        (fstab, made)
    };
    assert_eq!(files(closed.path()), files(read.path()));
    assert!(files(read.path()).1, "{}{}", text(&whole.stdout), text(&whole.stderr));
}

#[test]
fn a_command_of_another_tool_is_answered_with_the_one_that_does_it() {
    let directory = tempfile::tempdir().unwrap();
    let (code, _, errors) = run(&mut muster(directory.path(), "join 10.0.0.1"));
    assert_eq!(code, Some(2));
    assert!(
        errors.starts_with("muster: there is no command join. ") && errors.contains("muster up"),
        "{errors}"
    );
}

#[test]
fn a_variable_for_the_output_stops_no_service() {
    let directory = tempfile::tempdir().unwrap();
    let with = |value: &str, line: &str| run(muster(directory.path(), line).env("MUSTER_OUTPUT", value));
    assert_eq!(with("", "version").0, Some(0));
    assert!(with("JSON", "version").1.starts_with("{\"version\":"));
    let (code, _, errors) = with("yaml", "version");
    assert_eq!(
        (code, errors.as_str()),
        (Some(2), "muster: the environment variable MUSTER_OUTPUT is \"yaml\". Allowed are table and json\n")
    );
    let gate = format!("gate server --state-dir {0} --k3s-data-dir {0}", directory.path().display());
    assert_eq!(with("yaml", &gate).0, with("table", &gate).0);
}

/// A script relies on the exit code, and a dead agent cannot withdraw its last status.
#[test]
fn the_word_of_an_agent_that_has_ended_is_no_answer() {
    let directory = tempfile::tempdir().unwrap();
    let sample = include_str!("../testdata/released/cc5b38d/status.json");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let line = format!("why --run-dir {}", directory.path().display());
    let (code, _, errors) = run(&mut muster(directory.path(), &line));
    assert!(code == Some(1) && errors.contains("Muster is not running here"), "{errors}");
    for (age, wanted) in [(0, 0), (39, 1)] {
        let status = sample.replacen("1797535098", &(now - age).to_string(), 1);
        fs::write(directory.path().join("status.json"), status).unwrap();
        let (code, shown, errors) = run(&mut muster(directory.path(), &line));
        assert_eq!(code, Some(wanted), "{shown}{errors}");
        assert!(shown.contains("serving"), "{shown}");
    }
}

#[test]
fn a_directory_is_found_from_where_the_command_is_typed() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("conf")).unwrap();
    fs::write(directory.path().join("conf/muster.toml"), "servers = 1\nnode-name = \"here\"\n").unwrap();
    let (_, shown, errors) = run(&mut muster(directory.path(), "config show --config-dir conf"));
    assert!(shown.contains("here"), "{shown}{errors}");
    let (code, _, errors) = run(&mut muster(directory.path(), "config check --config-dir cnof"));
    assert_eq!(code, Some(1));
    assert!(errors.contains("there is no directory") && errors.contains("/cnof."), "{errors}");
}

#[test]
fn a_token_from_a_pipe_is_used_and_an_empty_pipe_makes_none() {
    let directory = tempfile::tempdir().unwrap();
    let token = run(&mut muster(directory.path(), "token new")).1;

    for path in ["-", "/dev/stdin"] {
        for input in [&*token, ""] {
            let (reader, mut writer) = std::io::pipe().unwrap();
            std::io::Write::write_all(&mut writer, input.as_bytes()).unwrap();
            drop(writer);

            let line = format!("user-data --token-file {path}");
            let (code, output, errors) = run(muster(directory.path(), &line).stdin(reader));
            assert_eq!(code, Some(i32::from(input.is_empty())), "{errors}");
            assert_eq!(output.contains(token.trim()), !input.is_empty());
        }
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
}

#[test]
fn a_token_that_is_printed_into_a_file_is_hidden_from_other_users() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let file = File::create(directory.path().join("token")).unwrap();
    file.set_permissions(fs::Permissions::from_mode(0o644)).unwrap();

    assert_eq!(run(muster(directory.path(), "token new").stdout(file.try_clone().unwrap())).0, Some(0));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn user_data_goes_to_a_private_file_and_replaces_only_earlier_user_data() {
    use std::os::unix::fs::PermissionsExt;
    let directory = tempfile::tempdir().unwrap();
    let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
    let user_data =
        |more: &str| run(&mut muster(directory.path(), &format!("user-data --token-file token{more}")));

    let (code, printed, errors) = user_data(" --to out.yaml");
    assert_eq!((code, &*printed), (Some(0), ""), "{errors}");
    assert_eq!(read("out.yaml"), user_data("").1);
    assert_eq!(fs::metadata(directory.path().join("out.yaml")).unwrap().permissions().mode() & 0o777, 0o600);

    let token = read("token");
    let (code, _, errors) = user_data(" --to token");
    assert!(code == Some(1) && errors.contains("exists already"), "{errors}");
    assert_eq!(read("token"), token);

    assert_eq!(user_data(" --to out.yaml --servers 5").0, Some(0));
    assert!(read("out.yaml").contains("servers = 5"));
    fs::remove_file(directory.path().join("token")).unwrap();
    assert_eq!(user_data(" --to out.yaml").0, Some(1), "it has the only copy of the token");
}

/// Each question about the cluster, on a computer without Muster's settings or state.
#[test]
fn a_workstation_says_how_to_ask_the_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let questions = "status,why,log,health --all,founding show,backup list,config show,config get servers,\
                     config diff,config history,token show,drill last,upgrade,discarded,metrics show,\
                     address config haproxy,invite";

    for line in questions.split(',') {
        let (code, _, errors) = run(muster(directory.path(), line).env_clear());
        assert!(code == Some(1) && errors.contains("--ssh"), "{line}: {code:?} {errors}");
    }
}

#[test]
fn a_context_is_looked_up_in_the_variable_only_for_reading() {
    let directory = tempfile::tempdir().unwrap();
    for line in ["status", "why", "log", "health --all", "reboot --all", "remove a"] {
        let mut command = muster(directory.path(), &format!("{line} --context a"));
        assert_eq!(run(&mut command).0, Some(2), "{line}");

        let (_, _, errors) = run(command.env("KUBECONFIG", "missing.yaml"));
        assert_eq!(errors.contains("missing.yaml"), !line.starts_with("re"), "{line}: {errors}");
    }
}
