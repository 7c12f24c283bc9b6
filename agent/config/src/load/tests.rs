//! Tests loading from files, environment and flags under a root: the settings, or the error lines.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use muster_core::config::Seed;
use muster_sys::edge::fs;
use proptest::prelude::*;

use super::*;
use crate::ShownSetting;
use crate::{NoK3sFiles, table};

const TOKEN: &str = "canary-0123456789abcdef";

/// A root directory with files in it.
struct Root(tempfile::TempDir);

impl Root {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a directory"))
    }

    /// A root with a token in the documented place.
    fn with_token() -> Self {
        let root = Self::new();
        root.put("/etc/muster/token", &format!("{TOKEN}\n"));
        root
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path.trim_start_matches('/'))
    }

    fn put(&self, path: &str, text: &str) {
        let path = self.path(path);
        fs::create_directory(path.parent().expect("a parent"), 0o755).expect("a directory");
        fs::write_atomic(&path, text.as_bytes(), 0o600).expect("a file");
    }

    fn chmod(&self, path: &str, mode: u32) {
        std::fs::set_permissions(self.path(path), std::fs::Permissions::from_mode(mode)).expect("a mode");
    }

    fn load(&self, env: &[(&str, &str)], flags: &Flags) -> Result<Loaded, ConfigErrors> {
        load(self.0.path(), &Env::of(env), flags)
    }

    fn loaded(&self) -> Loaded {
        self.load(&[], &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"))
    }

    fn put_and_load(&self, text: &str) -> Settings {
        self.put("/etc/muster/muster.toml", text);
        self.loaded().settings
    }

    fn refused(&self) -> Vec<String> {
        lines(&self.load(&[], &Flags::default()).expect_err("a refusal"))
    }
}

fn lines(errors: &ConfigErrors) -> Vec<String> {
    errors.problems.iter().map(ConfigError::line).collect()
}

fn row<'a>(rows: &'a [ShownSetting], key: &str) -> &'a ShownSetting {
    rows.iter().find(|row| row.key == key).expect("a row")
}

const TOKEN_FILE: &str = "token-file = \"/etc/muster/token\"\n";

#[test]
fn precedence_from_the_vendor_to_the_command_line() {
    let root = Root::with_token();
    let mut printed = Vec::new();
    let mut env = Vec::new();
    let mut flags = Flags::default();
    let mut print = |env: &[(&str, &str)], flags: &Flags| {
        let loaded = root.load(env, flags).unwrap_or_else(|errors| panic!("{errors}"));
        let row = row(&loaded.shown, "node-name");
        printed.push(format!("{} <- {}", row.value.as_str().unwrap_or("-"), row.origin));
    };
    root.put("/usr/lib/muster/conf.d/00-token.toml", TOKEN_FILE);
    print(&env, &flags);
    for (path, name) in [
        ("/usr/lib/muster/conf.d/50-a.toml", "vendor-a"),
        ("/usr/lib/muster/conf.d/60-b.toml", "vendor-b"),
        ("/etc/muster/muster.toml", "main"),
        ("/etc/muster/conf.d/10-c.toml", "admin-c"),
        ("/etc/muster/conf.d/20-d.toml", "admin-d"),
        ("/run/muster/conf.d/05-e.toml", "runtime"),
    ] {
        root.put(path, &format!("# a comment\nnode-name = \"{name}\"\n"));
        print(&env, &flags);
    }
    env.push(("MUSTER_NODE_NAME", "environment"));
    print(&env, &flags);
    flags.node_name = Some("flag".into());
    print(&env, &flags);
    assert_eq!(
        printed,
        [
            "- <- default",
            "vendor-a <- /usr/lib/muster/conf.d/50-a.toml:2",
            "vendor-b <- /usr/lib/muster/conf.d/60-b.toml:2",
            "main <- /etc/muster/muster.toml:2",
            "admin-c <- /etc/muster/conf.d/10-c.toml:2",
            "admin-d <- /etc/muster/conf.d/20-d.toml:2",
            "runtime <- /run/muster/conf.d/05-e.toml:2",
            "environment <- environment MUSTER_NODE_NAME",
            "flag <- flag --node-name",
        ]
    );
}

#[test]
fn a_file_of_the_same_name_replaces_the_earlier_one_and_a_link_to_nothing_removes_it() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    root.put("/usr/lib/muster/conf.d/50-site.toml", "node-name = \"vendor\"\ninterface = \"eth0\"");
    root.put("/etc/muster/conf.d/50-site.toml", "node-name = \"admin\"");
    let settings = root.loaded().settings;
    assert_eq!((settings.node_name.as_deref(), settings.interface), (Some("admin"), None));

    fs::create_directory(&root.path("/run/muster/conf.d"), 0o755).unwrap();
    std::os::unix::fs::symlink("/dev/null", root.path("/run/muster/conf.d/50-site.toml")).unwrap();
    let settings = root.loaded().settings;
    assert_eq!((settings.node_name, settings.interface), (None, None));
}

#[test]
fn only_finished_toml_files_are_drop_ins() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    for name in [".hidden.toml", "50-a.toml~", "50-a.toml.rpmnew", "README"] {
        root.put(&format!("/etc/muster/conf.d/{name}"), "this is not toml");
    }
    root.loaded();
}

#[test]
fn one_directory_alone_is_read_when_it_is_named() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", "node-name = \"ignored\"");
    root.put("/srv/lab/muster.toml", &format!("{TOKEN_FILE}node-name = \"named\""));
    root.put("/srv/lab/conf.d/1.toml", "interface = \"eth7\"");
    let flags = Flags { config_dir: Some("/srv/lab".into()), ..Flags::default() };
    for loaded in [root.load(&[], &flags), root.load(&[("MUSTER_CONFIG_DIR", "/srv/lab")], &Flags::default())]
    {
        let settings = loaded.unwrap_or_else(|errors| panic!("{errors}")).settings;
        assert_eq!(settings.node_name.as_deref(), Some("named"));
        assert_eq!(settings.interface.as_deref(), Some("eth7"));
    }
}

#[test]
fn the_first_problem_of_each_file_and_all_files_are_told() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", "sevrers = 3\nrole = 1");
    root.put("/etc/muster/conf.d/1.toml", "servers =");
    root.put("/etc/muster/conf.d/2.toml", "node-name = \"fine\"");
    fs::create_directory(&root.path("/run/muster/conf.d/3.toml"), 0o755).unwrap();
    let errors = root.load(&[("MUSTER_SERVERS", "three")], &Flags::default()).expect_err("a refusal");
    let output = lines(&errors);
    let starts = [
        "/etc/muster/muster.toml:1: unknown key `sevrers`; did you mean `servers`?",
        "/etc/muster/conf.d/1.toml:1: `servers` has no value",
        "cannot read the configuration /run/muster/conf.d/3.toml: Is a directory",
        "environment MUSTER_SERVERS: `MUSTER_SERVERS` must be a whole number. Here it is other characters",
    ];
    assert_eq!(output.len(), starts.len(), "{output:?}");
    for (line, start) in output.iter().zip(starts) {
        assert!(line.starts_with(start), "{line}");
    }
    let why = errors.why();
    assert_eq!(why.rule, "configuration-refused");
    assert!(output.iter().all(|line| why.detail.contains(line)) && !why.detail.contains('\n'));
    assert_eq!(row(&errors.shown, "node-name").value, "fine");
}

#[test]
fn a_directory_that_cannot_be_read_is_not_taken_for_empty() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    root.put("/etc/muster/conf.d", "a file where the directory belongs");
    assert_eq!(root.refused().len(), 1);
    assert!(root.refused()[0].starts_with("cannot read the configuration /etc/muster/conf.d: "));
}

#[test]
fn the_environment_sets_every_key_but_tables_and_unknown_variables_are_refused() {
    let root = Root::with_token();
    let env = [
        ("MUSTER_TOKEN_FILE", "/etc/muster/token"),
        ("MUSTER_SERVERS", "5"),
        ("MUSTER_SEEDS", "10.77.0.1, host2:9000,"),
        ("MUSTER_K3S_VERSION", "v1.32.0+k3s1"),
        ("MUSTER_LOG", "debug"),
        ("PATH", "/bin"),
    ];
    let settings = root.load(&env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}")).settings;
    assert_eq!((settings.servers, settings.k3s.version.as_str()), (5, "v1.32.0+k3s1"));
    assert_eq!(
        settings.seeds,
        [Seed::Address("10.77.0.1:7846".parse().unwrap()), Seed::Name("host2".into(), 9000)]
    );
    for (name, wanted) in [
        ("MUSTER_SEVRERS", "unknown key `MUSTER_SEVRERS`; did you mean `MUSTER_SERVERS`?"),
        ("MUSTER_K3S_VERSOIN", "unknown key `MUSTER_K3S_VERSOIN`; did you mean `MUSTER_K3S_VERSION`?"),
        ("MUSTER_TOKN", "unknown key `MUSTER_TOKN`; did you mean `MUSTER_TOKEN`?"),
        ("MUSTER_K3S_TOKEN", "a secret does not belong there: `MUSTER_K3S_TOKEN`; put it in a file"),
        (
            "MUSTER_K3S_SERVER_CONFIG",
            "`MUSTER_K3S_SERVER_CONFIG` must be a section in a file. Here it is an env",
        ),
        ("MUSTER_NO_SUCH_THING_AT_ALL", "unknown key `MUSTER_NO_SUCH_THING_AT_ALL`; known are cluster, "),
    ] {
        let errors = root.load(&[(name, TOKEN)], &Flags::default()).expect_err("a refusal");
        let output = lines(&errors).remove(0);
        assert!(output.starts_with(&format!("environment {name}: {wanted}")), "{output}");
        assert!(!format!("{errors:?}").contains(TOKEN));
    }
}

#[test]
fn the_token_comes_from_the_first_source_that_is_given() {
    let root = Root::new();
    let other = |name: &str| format!("token-from-the-{name}");
    let sourced = |env: &[(&str, &str)], text: &str| {
        root.put("/etc/muster/muster.toml", text);
        let loaded = root.load(env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
        let shown = row(&loaded.shown, "token").clone();
        assert_eq!((shown.value, shown.origin), ("***".into(), loaded.token_source.to_string()));
        (loaded.settings.token.cluster().unwrap().expose().to_owned(), loaded.token_source)
    };
    root.put("/var/lib/muster/token", &other("state"));
    let kept = TokenSource::Generated("/var/lib/muster/token".into());
    assert_eq!(sourced(&[], ""), (other("state"), kept.clone()));

    let variable = other("environment");
    let env = [("MUSTER_TOKEN", variable.as_str()), ("CREDENTIALS_DIRECTORY", "/run/credentials/muster")];
    assert_eq!(sourced(&env, ""), (other("environment"), TokenSource::Environment));

    // A unit uses an empty credential to mark it as optional.
    root.put("/run/credentials/muster/muster.token", "");
    assert_eq!(sourced(&env, ""), (other("environment"), TokenSource::Environment));
    assert_eq!(sourced(&env[1..], ""), (other("state"), kept));

    root.put("/run/credentials/muster/muster.token", &other("credential"));
    assert_eq!(sourced(&env, ""), (other("credential"), TokenSource::Credential));

    root.put("/etc/muster/token", &other("file"));
    let file = TokenSource::File("/etc/muster/token".into());
    assert_eq!(sourced(&env, TOKEN_FILE), (other("file"), file));
}

#[test]
fn a_command_finds_the_credential_that_the_unit_would_be_given() {
    let root = Root::new();
    root.put("/etc/muster/muster.toml", "");
    let token = |env: Env| {
        let loaded = load(root.0.path(), &env.with_credentials_of_the_unit(root.0.path()), &Flags::default());
        loaded.ok().map(|loaded| loaded.settings.token.cluster().unwrap().expose().to_owned())
    };
    let other = |of: &str| format!("{of}-0123456789abcdef");
    assert_eq!(token(Env::default()), None);
    root.put("/etc/credstore/muster.token", &other("store"));
    assert_eq!(token(Env::default()), Some(other("store")));
    root.put("/run/credentials/@system/muster.token", &other("system"));
    assert_eq!(token(Env::default()), Some(other("system")));
    root.put("/run/credentials/muster/muster.token", &other("unit"));
    let own = Env::of(&[("CREDENTIALS_DIRECTORY", "/run/credentials/muster")]);
    assert_eq!(token(own), Some(other("unit")));
}

#[test]
fn a_token_that_is_given_and_wrong_is_refused_and_never_passed_over() {
    let root = Root::new();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    let env = [("MUSTER_TOKEN", "a-good-token-in-the-environment")];
    let output = |root: &Root| lines(&root.load(&env, &Flags::default()).expect_err("a refusal"));
    assert_eq!(
        output(&root),
        ["token-file = /etc/muster/token (/etc/muster/muster.toml:1): there is no such file"]
    );
    let of_file = "the token in /etc/muster/token (token-file)";
    for (text, reason) in [
        ("", "is refused: the token is empty"),
        ("short", "is refused: the token has 5 characters, at least 16"),
        ("K10-and-more-than-sixteen", "is refused: the token starts with K10"),
        ("abcdef.0123456789abcdef", "is refused: the token has the shape of a bootstrap token"),
    ] {
        root.put("/etc/muster/token", text);
        let output = output(&root);
        assert!(output.len() == 1 && output[0].starts_with(&format!("{of_file} {reason}")), "{output:?}");
    }
    root.put("/etc/muster/token", TOKEN);
    for (mode, what) in [(0o604, "read"), (0o644, "read"), (0o602, "changed")] {
        root.chmod("/etc/muster/token", mode);
        let wanted = format!(
            "{of_file} can be {what} by every user (mode {mode:04o}). Run: chmod 600 /etc/muster/token"
        );
        assert_eq!(output(&root), [wanted]);
    }
    root.chmod("/etc/muster/token", 0o640);
    root.loaded();
    fs::remove(&root.path("/etc/muster/token")).unwrap();
    fs::create_directory(&root.path("/etc/muster/token"), 0o700).unwrap();
    assert_eq!(output(&root), [format!("cannot read {of_file}: it is not a regular file")]);
}

#[test]
fn a_pipe_in_the_place_of_a_token_does_not_hold_the_agent() {
    let root = Root::new();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    nix::unistd::mkfifo(&root.path("/etc/muster/token"), nix::sys::stat::Mode::S_IRUSR).unwrap();
    assert_eq!(
        root.refused(),
        ["cannot read the token in /etc/muster/token (token-file): it is not a regular file"]
    );
}

/// The worker token of the cluster whose token is [`TOKEN`].
fn worker_token() -> String {
    Root::with_token().put_and_load(TOKEN_FILE).cluster_keys().unwrap().worker_token.expose().to_owned()
}

#[test]
fn a_machine_that_only_works_needs_the_worker_token_alone() {
    let token = worker_token();
    let secret = &token["muster-worker.".len()..];
    let root = Root::new();
    let store = "[backup]\nbucket = \"my-backups\"\n";
    let set = |file: &str, more: &str| {
        root.put("/etc/muster/token", file);
        root.put("/etc/muster/muster.toml", &format!("{TOKEN_FILE}{more}"));
    };
    for file in [token.clone(), format!("{token}\n"), format!("{token}\r\n"), format!("\u{feff}{token}\n")] {
        set(&file, &format!("role = \"agent\"\n{store}"));
        let loaded = root.loaded();
        let settings = &loaded.settings;
        assert!(settings.cluster_keys().is_none() && settings.backup_key().is_none());
        assert!(!settings.backups.on && settings.backups.store.is_none() && settings.founding_days.is_none());
        let server = Root::with_token().put_and_load(TOKEN_FILE);
        assert_eq!(settings.worker_keys().agent_password, server.worker_keys().agent_password);
        assert_eq!(settings.worker_keys().directory, server.worker_keys().directory);
        assert_eq!(row(&loaded.shown, "token").value, "*** (worker token)");
        let output = format!("{loaded:?} {}", table(&loaded.shown));
        assert!(!output.contains(secret) && !output.contains(settings.worker_keys().agent_password.expose()));
    }
    // A balancer needs no more.
    set(&token, "role = \"balancer\"");
    assert!(root.loaded().settings.is_balancer);
    // The same holds for every other source.
    set(&token, "role = \"agent\"");
    fs::remove(&root.path("/etc/muster/muster.toml")).unwrap();
    let env = [("MUSTER_TOKEN", token.as_str()), ("MUSTER_ROLE", "agent")];
    let loaded = root.load(&env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(
        (loaded.settings.token.kind(), loaded.token_source),
        ("worker token", TokenSource::Environment)
    );
}

#[test]
fn a_worker_token_in_another_place_or_not_whole_is_refused_with_the_way_out() {
    let token = worker_token();
    let root = Root::new();
    let refused = |file: &str, more: &str| {
        root.put("/etc/muster/token", file);
        root.put("/etc/muster/muster.toml", &format!("{TOKEN_FILE}{more}"));
        let errors = root.load(&[], &Flags::default()).expect_err("a refusal");
        let output = format!("{errors:?} {errors} {}", table(&errors.shown)).to_lowercase();
        assert!(!output.contains(&token[14..40]), "{output}");
        lines(&errors)
    };
    for role in ["", "role = \"auto\"", "role = \"server\""] {
        let output = refused(&token, role);
        assert!(output.len() == 1 && output[0].contains("set such a role here, or give"), "{output:?}");
    }
    let agent = "role = \"agent\"\n";
    let cut = &token[..token.len() - 1];
    for file in [cut, &token[..78], &token.to_uppercase(), &format!("\"{token}\""), &format!("TOKEN={token}")]
    {
        let output = refused(file, agent);
        assert!(output.len() == 1 && output[0].contains("not a whole worker token"), "{output:?}");
    }
    // The servers' files hold keys to the cluster, and are not even read.
    for key in ["previous-token-file", "k3s.token-file"] {
        let output = refused(&token, &format!("{agent}{key} = \"/etc/muster/nowhere\""));
        assert!(output.len() == 1 && output[0].starts_with(&format!("{key} = ")), "{output:?}");
        assert!(output[0].contains("Remove the key and the file here"), "{output:?}");
    }
    root.put("/etc/muster/agent", "agent-password\n");
    root.put(
        "/etc/muster/muster.toml",
        &format!("{TOKEN_FILE}{agent}k3s.agent-token-file = \"/etc/muster/agent\""),
    );
    assert_eq!(root.loaded().settings.k3s.agent_token.unwrap().expose(), "agent-password");
}

#[test]
fn the_tokens_of_an_existing_cluster_and_of_last_year_are_read_too() {
    let root = Root::with_token();
    let text = "previous-token-file = \"/etc/muster/previous\"\n[k3s]\ntoken-file = \"/etc/muster/k3s\"\nagent-token-file = \"/etc/muster/agent\"";
    root.put("/etc/muster/muster.toml", &format!("{TOKEN_FILE}{text}"));
    root.put("/etc/muster/previous", "the-token-of-last-year\n");
    root.put("/etc/muster/k3s", &format!("K10{}::server:old-password\n", "ab".repeat(32)));
    root.put("/etc/muster/agent", "agent-password\n");
    let settings = root.loaded().settings;
    assert_eq!(settings.previous_token.unwrap().expose(), "the-token-of-last-year");
    assert_eq!(settings.k3s.token.unwrap().expose(), "old-password");
    assert_eq!(settings.k3s.agent_token.unwrap().expose(), "agent-password");

    fs::remove(&root.path("/etc/muster/previous")).unwrap();
    root.put("/etc/muster/k3s", "K10broken");
    let output = root.refused();
    assert!(output[0].starts_with(
        "previous-token-file = /etc/muster/previous (/etc/muster/muster.toml:2): there is no such"
    ));
    assert!(
        output[1].starts_with(
            "the token in /etc/muster/k3s (k3s.token-file) is refused: the token starts with K10"
        )
    );
}

#[test]
fn a_lone_machine_needs_nothing_and_keeps_the_token_that_it_makes() {
    let root = Root::new();
    let flags = Flags { servers: Some(1), ..Flags::default() };
    let errors = root.load(&[], &flags).expect_err("no token yet");
    assert_eq!(errors.path_for_generated_token(), Some(&PathBuf::from("/var/lib/muster/token")));
    assert!(!root.path("/var/lib/muster").exists(), "loading changes nothing");

    let make = |bytes: [u8; 32]| {
        load_making_token_with(&NoK3sFiles, root.0.path(), &Env::default(), &flags, || Ok(bytes))
    };
    let first = make([7; 32]).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(first.settings.token.cluster().unwrap().expose(), "07".repeat(32));
    assert_eq!((first.settings.servers, first.settings.founders), (1, 1));
    assert_eq!(first.token_source, TokenSource::Generated("/var/lib/muster/token".into()));
    let mode = |path| std::fs::metadata(root.path(path)).unwrap().permissions().mode() & 0o777;
    assert_eq!((mode("/var/lib/muster/token"), mode("/var/lib/muster")), (0o600, 0o700));

    let second = make([8; 32]).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(second.settings.token, first.settings.token);
}

#[test]
fn of_two_processes_that_make_a_token_the_first_one_holds() {
    let root = Root::new();
    let path = root.path("/var/lib/muster/token");
    token_file::save_new(&path, &Secret::new("first-token-of-this-machine".into())).unwrap();
    token_file::save_new(&path, &Secret::new("second-token-of-this-machine".into())).unwrap();
    assert_eq!(fs::read_text(&path).unwrap().as_deref(), Some("first-token-of-this-machine\n"));
    assert_eq!(fs::known_names(path.parent().unwrap()), muster_core::types::Known::Yes(vec!["token".into()]));
}

#[test]
fn nobody_else_makes_a_token() {
    let root = Root::new();
    let make = |flags: &Flags| {
        load_making_token_with(&NoK3sFiles, root.0.path(), &Env::default(), flags, || panic!("drawn"))
            .expect_err("a refusal")
    };
    let errors = make(&Flags::default());
    assert_eq!(errors.path_for_generated_token(), None);
    assert_eq!(
        lines(&errors),
        [
            "there is no cluster token. Copy that of the other machines into a file of mode 0600, and name the file as `token-file`. For a new \
             cluster, `muster token new` makes one: once, for all machines. Looked for `token-file`, the systemd credential `muster.token`, the environment variable MUSTER_TOKEN and /var/lib/muster/token"
        ]
    );
    assert_eq!(row(&errors.shown, "token").origin, "none");
    // Another error must be fixed first.
    make(&Flags { servers: Some(1), node_ip: Some("x".into()), ..Flags::default() });
    make(&Flags { servers: Some(1), seeds: Some(vec!["host2".into()]), ..Flags::default() });
    assert!(!root.path("/var").exists());
}

#[test]
fn a_token_that_cannot_be_kept_leaves_nothing_behind() {
    let root = Root::new();
    root.put("/var/lib/muster", "a file where the directory belongs");
    let flags = Flags { servers: Some(1), state_dir: Some("/srv/m".into()), ..Flags::default() };
    let failed = load_making_token_with(&NoK3sFiles, root.0.path(), &Env::default(), &flags, || {
        Err(io::Error::other("no dice"))
    });
    assert_eq!(lines(&failed.expect_err("no dice")), ["cannot keep a new token as /srv/m/token: no dice"]);
    assert!(!root.path("/srv").exists());
}

#[test]
fn whatever_changes_the_answer_changes_the_fingerprint() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    fs::create_directory(&root.path("/etc/muster/conf.d"), 0o755).unwrap();
    let mut last = root.loaded().fingerprint;
    assert!(last.is_unchanged(), "nothing changed");
    root.put("/etc/muster/conf.d/.half.toml", "not yet");
    assert!(last.is_unchanged(), "a hidden file is no source");
    let changes: [(&str, &dyn Fn()); 8] = [
        ("a new drop-in", &|| root.put("/etc/muster/conf.d/1.toml", "servers =")),
        ("a mended drop-in", &|| root.put("/etc/muster/conf.d/1.toml", "servers = 3")),
        ("a removed drop-in", &|| fs::remove(&root.path("/etc/muster/conf.d/1.toml")).unwrap()),
        ("a new directory", &|| root.put("/run/muster/conf.d/1.toml", "servers = 3")),
        ("a readable token", &|| root.chmod("/etc/muster/token", 0o644)),
        ("a safe token", &|| root.chmod("/etc/muster/token", 0o600)),
        ("another token", &|| root.put("/etc/muster/token", "another-token-of-fair-length")),
        ("no token", &|| fs::remove(&root.path("/etc/muster/token")).unwrap()),
    ];
    for (what, change) in changes {
        change();
        assert!(!last.is_unchanged(), "{what}");
        last = match root.load(&[], &Flags::default()) {
            Ok(loaded) => loaded.fingerprint,
            Err(errors) => errors.fingerprint,
        };
        assert!(last.is_unchanged(), "{what}, and nothing since");
    }
}

#[test]
fn everything_that_can_be_set_is_shown_with_its_origin() {
    let root = Root::with_token();
    let text = include_str!("../../../testdata/config/full.toml");
    root.put("/etc/muster/muster.toml", text);
    root.put("/etc/muster/previous-token", "the-token-of-last-year");
    root.put("/etc/muster/k3s-token", "canary-k3s-password");
    root.put("/etc/muster/k3s-agent-token", "canary-agent-password");
    let flags = Flags { servers: Some(7), ..Flags::default() };
    let loaded =
        root.load(&[("MUSTER_NODE_NAME", "node2")], &flags).unwrap_or_else(|errors| panic!("{errors}"));
    let shown = table(&loaded.shown);
    insta::assert_snapshot!("show", shown);
    assert_eq!(loaded.shown.len(), Key::ALL.len() + 1);
    let output = format!("{shown}{}{loaded:?}", serde_json::to_string(&loaded.shown).unwrap());
    assert!(!output.contains("canary"), "{output}");
    assert!(!output.contains("the-token-of-last-year"));
    assert!(!loaded.shown.iter().any(|row| row.origin == "default"), "full.toml sets every key");
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// Wherever a token is put, rightly or wrongly, no message shows it.
    #[test]
    fn nothing_ever_shows_a_token(token in "[A-Za-z0-9!$%&*+,;<>@^_|~-]{16,40}", place in 0_usize..16) {
        let root = Root::with_token();
        root.put("/etc/muster/secret", &token);
        let toml = [
            "token-file = \"/etc/muster/secret\"".to_owned(),
            "token-file = \"/etc/muster/token\"\nprevious-token-file = \"/etc/muster/secret\"".into(),
            "token-file = \"/etc/muster/token\"\nk3s.token-file = \"/etc/muster/secret\"".into(),
            "token-file = \"/etc/muster/token\"\nk3s.agent-token-file = \"/etc/muster/secret\"".into(),
            format!("token = \"{token}\""),
            format!("tokens = \"{token}\""),
            format!("token = {token}"),
            format!("token = '{token}"),
            format!("token-file = \"{token}\""),
            format!("k3s.token-file = \"{token}\""),
            format!("k3s.token = \"{token}\""),
            format!("k3s.server-config.token = \"{token}\""),
            format!("token-file = \"/etc/muster/token\"\nk3s.server-config.etcd-s3-access-key = \"{token}\""),
            format!("k3s.sources = [\"https://user:{token}@mirror/k3s\"]"),
        ];
        let mut env = Vec::new();
        match toml.get(place) {
            Some(text) => root.put("/etc/muster/muster.toml", text),
            None if place == 14 => env.push(("MUSTER_TOKEN", token.as_str())),
            None => env.push(("MUSTER_TOKENS", token.as_str())),
        }
        let output = match root.load(&env, &Flags::default()) {
            Ok(loaded) => {
                let keys = loaded.settings.cluster_keys();
                format!("{loaded:?} {} {keys:?}", table(&loaded.shown))
            }
            Err(errors) => format!("{errors:?} {errors} {:?} {}", errors.why(), table(&errors.shown)),
        };
        prop_assert!(!output.contains(&token), "{}", output);
        let shown_env = format!("{:?}", Env::of(&env));
        prop_assert!(!shown_env.contains(&token));
    }
}

#[test]
fn the_kernels_command_line_lies_over_files_and_beneath_the_environment() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", "servers = 1\ntoken-file = \"/etc/muster/token\"\n");
    root.put("/run/muster/conf.d/10.toml", "servers = 3\nseeds = [\"10.0.0.9\"]\n");
    root.put(
        "/proc/cmdline",
        "quiet muster.servers=5 muster.seeds=10.0.0.1,10.0.0.2 muster.cluster=booted\n",
    );
    let loaded = root
        .load(&[("MUSTER_CLUSTER", "env")], &Flags::default())
        .unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!((loaded.settings.servers, loaded.settings.seeds.len()), (5, 2));
    assert_eq!(loaded.settings.cluster, "env");
    assert_eq!(row(&loaded.shown, "servers").origin, "kernel parameter muster.servers");
    // In a container, the command line is the host's.
    root.put("/run/systemd/container", "systemd-nspawn\n");
    assert_eq!(root.loaded().settings.servers, 3);
}

#[test]
fn a_secret_or_a_slip_on_the_kernels_command_line_is_refused() {
    let root = Root::with_token();
    root.put("/proc/cmdline", &format!("muster.token={TOKEN} muster.sevrers=3\n"));
    let output = root.refused().join("\n");
    assert!(output.contains("kernel parameter muster.token: a secret does not belong there"), "{output}");
    assert!(output.contains("did you mean `servers`?") && !output.contains(TOKEN), "{output}");
    // Once fetched, the file from the command line's URL is read like any other.
    root.put("/proc/cmdline", "muster.token-url=http://10.0.0.1/token muster.seeds=10.0.0.1\n");
    assert!(
        root.refused()[0]
            .contains("token-file = /run/muster/kernel-token (kernel parameter muster.token-url)")
    );
    root.put("/run/muster/kernel-token", TOKEN);
    assert_eq!(root.loaded().token_source, TokenSource::File("/run/muster/kernel-token".into()));
}

/// The settings that a running cluster was created with stay valid, even for a new machine.
#[test]
fn what_is_doubtful_is_refused_where_a_cluster_could_be_founded_and_noted_elsewhere() {
    let quoted = format!("\"{TOKEN}\"");
    let doubtful = "seeds = [\"10.0.0.1-3\"]\nhost.skip = [\"swapp\"]\n";
    let set = |more: &str| {
        let root = Root::new();
        root.put("/etc/muster/token", &format!("{quoted}\n"));
        root.put("/etc/muster/muster.toml", &format!("{TOKEN_FILE}{doubtful}{more}"));
        root.put("/etc/muster/conf.d/10-a.conf", "zone = \"a\"");
        std::os::unix::fs::symlink("/nowhere/a.toml", root.path("/etc/muster/conf.d/20-b.toml")).unwrap();
        root
    };
    let new = set("");
    let refused = new.refused();
    let words = ["10-a.conf", "/nowhere/a.toml", "has quotes around it", "a range", "Did you mean \"swap\"?"];
    assert_eq!(refused.len(), words.len(), "{refused:?}");
    assert!(refused.iter().zip(words).all(|(line, words)| line.contains(words)), "{refused:?}");
    let member = set("");
    member.put("/var/lib/muster/ledger.json", "whatever stands there");
    for root in [member, set("founding = \"never\""), set("role = \"agent\"")] {
        let loaded = root.loaded();
        assert_eq!(loaded.settings.token.cluster().unwrap().expose(), quoted);
        let quotes =
            refused.iter().position(|line| line.contains("has quotes around it. Remove them")).unwrap();
        assert!(loaded.notes[quotes].contains("Leave them"), "{:?}", loaded.notes);
        let others = |lines: &[String]| [&lines[..quotes], &lines[quotes + 1..]].concat();
        assert_eq!(others(&loaded.notes), others(&refused));
        assert!(loaded.settings.host.skip.contains("swapp") && loaded.settings.zone.is_none());
    }
    // Once fixed, it is read at once.
    let before = new.load(&[], &Flags::default()).expect_err("a refusal").fingerprint;
    fs::remove(&new.path("/etc/muster/conf.d/10-a.conf")).unwrap();
    assert!(!before.is_unchanged());
}

#[test]
fn files_that_others_own_or_can_change_are_refused_with_the_command_that_mends_them() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    root.put("/etc/muster/conf.d/1.toml", "servers = 3");
    root.chmod("/etc/muster/conf.d/1.toml", 0o664);
    root.loaded();
    root.chmod("/etc/muster/conf.d/1.toml", 0o666);
    assert_eq!(
        root.refused(),
        [
            "the configuration /etc/muster/conf.d/1.toml can be changed by every user (mode 0666). Run: chmod 644 /etc/muster/conf.d/1.toml"
        ]
    );
    root.chmod("/etc/muster/conf.d/1.toml", 0o644);
    root.chmod("/etc/muster/conf.d", 0o777);
    let before = root.load(&[], &Flags::default()).expect_err("a refusal").fingerprint;
    assert_eq!(
        root.refused(),
        [
            "the directory /etc/muster/conf.d can be changed by every user (mode 0777). Run: chmod 755 /etc/muster/conf.d"
        ]
    );
    root.chmod("/etc/muster/conf.d", 0o1777);
    assert!(!before.is_unchanged());
    root.loaded();
}

#[test]
#[ignore = "needs root"]
fn a_file_of_another_user_is_refused() {
    let root = Root::with_token();
    root.put("/etc/muster/conf.d/1.toml", TOKEN_FILE);
    root.loaded();

    for path in ["/etc/muster/conf.d/1.toml", "/etc/muster/token", "/etc/muster/conf.d"] {
        std::os::unix::fs::chown(root.path(path), Some(4_000_000), None).unwrap();
        let output = root.refused();
        assert!(
            output.len() == 1
                && output[0].contains(&format!("{path} && chmod")) | output[0].contains("chown root:root"),
            "{output:?}"
        );
        std::os::unix::fs::chown(root.path(path), Some(0), None).unwrap();
    }
    root.loaded();
}

/// An earlier release has accepted all of this.
fn machine_that_has_run() -> Root {
    let root = Root::with_token();
    let label = "[k3s.agent-config]\nnode-label = [\"region=eu central\"]\n";
    root.put("/etc/muster/muster.toml", &format!("{TOKEN_FILE}role = \"agent\"\n{label}"));
    root.chmod("/etc/muster/muster.toml", 0o666);
    fs::create_directory(&root.path("/etc/muster/conf.d"), 0o755).unwrap();
    root.chmod("/etc/muster/conf.d", 0o777);
    let refused = root.refused();
    assert_eq!(refused.len(), 3, "{refused:?}");

    root.put("/var/lib/muster/ledger.json", "whatever stands there");
    root
}

#[test]
fn a_machine_that_has_run_goes_on_with_what_a_new_one_is_refused_for() {
    let root = machine_that_has_run();
    let loaded = root.loaded();
    let why = loaded.list_warnings();
    assert_eq!([&*why[0].rule, &*why[1].rule], ["configuration-unprotected", "configuration-doubtful"]);
    assert_eq!(
        why[0].detail,
        "the directory /etc/muster/conf.d can be changed by every user; the configuration /etc/muster/muster.toml can be changed by every user"
    );
    let commands =
        "run: chmod 755 /etc/muster/conf.d && chmod 644 /etc/muster/muster.toml. This machine keeps running";
    assert!(why[0].next.starts_with(commands), "{}", why[0].next);
    assert!(why[1].detail.contains("region=eu central"), "{}", why[1].detail);

    // A token that everybody can read is still refused.
    root.chmod("/etc/muster/token", 0o644);
    assert_eq!(root.refused().len(), 1);
}

#[test]
#[ignore = "needs root"]
fn a_machine_that_has_run_accepts_the_token_of_another_user_but_not_the_ledger() {
    let root = machine_that_has_run();
    let give = |path: &str, to| std::os::unix::fs::chown(root.path(path), Some(to), None).unwrap();
    give("/etc/muster/token", 4_000_000);
    let why = root.loaded().list_warnings();
    assert!(
        why[0].next.contains("chown root:root /etc/muster/token && chmod 600 /etc/muster/token"),
        "{why:?}"
    );
    // A ledger that another user owns does not prove that the machine has run.
    give("/var/lib/muster/ledger.json", 4_000_000);
    assert_eq!(root.refused().len(), 4);
}

#[test]
fn a_machine_that_has_run_without_its_directory_of_settings_goes_on() {
    let root = Root::new();
    let env = [("MUSTER_CONFIG_DIR", "/srv/gone"), ("MUSTER_TOKEN", TOKEN)];
    assert_eq!(lines(&root.load(&env, &Flags::default()).expect_err("a refusal")).len(), 1);
    root.put("/var/lib/muster/ledger.json", "whatever stands there");
    let loaded = root.load(&env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
    assert!(loaded.notes[0].contains("there is no directory /srv/gone"), "{:?}", loaded.notes);
}

#[test]
fn files_are_read_however_they_were_saved() {
    let root = Root::new();
    let utf16 = |text: &str| -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect()
    };
    let write = |path: &str, bytes: &[u8]| {
        fs::create_directory(root.path(path).parent().unwrap(), 0o755).unwrap();
        fs::write_atomic(&root.path(path), bytes, 0o600).unwrap();
    };
    write("/etc/muster/muster.toml", &utf16(&format!("{TOKEN_FILE}servers = 5\r\n")));
    for token in
        [utf16(TOKEN), format!("\u{feff}{TOKEN}\r\n").into_bytes(), format!("  {TOKEN} \n\n").into_bytes()]
    {
        write("/etc/muster/token", &token);
        let settings = root.loaded().settings;
        assert_eq!((settings.servers, settings.token.cluster().unwrap().expose()), (5, TOKEN));
    }
    write("/etc/muster/muster.toml", b"# K\xf6ln\nservers = 3\n");
    assert_eq!(
        root.refused(),
        [
            "cannot read the configuration /etc/muster/muster.toml: line 1, column 4 has a character that is not UTF-8. Save the file as UTF-8"
        ]
    );
    write("/etc/muster/muster.toml", &b"# a\n".repeat(300_000));
    let output = root.refused();
    assert!(output[0].ends_with("it is longer than 1048576 bytes. Is this the right file?"), "{output:?}");
}

#[test]
fn an_empty_variable_takes_nothing_away() {
    let root = Root::with_token();
    root.put(
        "/etc/muster/muster.toml",
        &format!("{TOKEN_FILE}servers = 5\nseeds = [\"10.0.0.1\"]\nhost.skip = [\"swap\"]"),
    );
    let env = [
        ("MUSTER_SEEDS", ""),
        ("MUSTER_SERVERS", " "),
        ("MUSTER_HOST_SKIP", ""),
        ("MUSTER_CONFIG_DIR", ""),
        ("MUSTER_OUTPUT", ""),
    ];
    let loaded = root.load(&env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
    let settings = loaded.settings;
    assert_eq!((settings.servers, settings.seeds.len(), settings.host.skip.len()), (5, 1, 1));
    assert_eq!(loaded.notes.len(), 3, "{:?}", loaded.notes);
    let ledger = "/var/lib/muster/ledger.json";
    root.put(ledger, "whatever stands there");
    let loaded = root.load(&env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(loaded.settings.seeds.len(), 1, "the same holds on a machine that has run");
    fs::remove(&root.path(ledger)).unwrap();
    // If no file sets the key, an empty variable is an empty list, which switches the sweep off.
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    let env = [("MUSTER_DISCOVERY_SWEEP_NETWORKS", "")];
    let loaded = root.load(&env, &Flags::default()).unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!(loaded.settings.discovery.sweep, None);
}

#[test]
fn a_relative_directory_begins_where_the_command_was_typed() {
    let flags = Flags { config_dir: Some("conf".into()), ..Flags::default() };
    let errors = load(Path::new("/"), &Env::default(), &flags).expect_err("no such directory");
    let wanted = std::env::current_dir().unwrap().join("conf");
    assert_eq!(
        lines(&errors),
        [format!(
            "flag --config-dir: there is no directory {}. Name the one that holds muster.toml",
            wanted.display()
        )]
    );
}

#[test]
fn the_settings_for_tests_are_those_that_the_same_variables_give() {
    let dated = format!("muster-2026-12-17-3d-{}", "ab".repeat(32));
    let cases: [&[(&str, &str)]; 9] = [
        &[],
        &[("MUSTER_TOKEN", &dated)],
        &[("MUSTER_SERVERS", "5")],
        &[("MUSTER_FOUNDERS", "4")],
        &[("MUSTER_FOUNDERS", "10.0.0.3, 10.0.0.1,10.0.0.2")],
        &[("MUSTER_FOUNDERS", "10.0.0.2,10.0.0.3")],
        &[("MUSTER_ROLE", "server"), ("MUSTER_FOUNDING", "never")],
        &[("MUSTER_ROLE", "balancer")],
        &[("MUSTER_HEALING_MODE", "off")],
    ];
    let decided_by = |s: &muster_core::config::Settings| {
        let founding = (s.founders, &s.seeds, s.founding, s.founding_days, s.token_id(), s.parameters());
        format!("{founding:?} {:?}", (s.role, s.is_balancer, s.timing, s.healing, &s.backups))
    };
    for variables in cases {
        let root = tempfile::tempdir().unwrap();
        let all: Vec<_> = muster_core::config::testing::VARIABLES.iter().chain(variables).copied().collect();
        let loaded = crate::load(root.path(), &Env::of(&all), &Flags::default()).unwrap();
        assert_eq!(
            decided_by(&muster_core::config::testing::settings(variables)),
            decided_by(&loaded.settings)
        );
    }
}

fn single_machine() -> Root {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", &format!("{TOKEN_FILE}servers = 1\n"));
    root
}

#[test]
fn a_row_that_does_not_exist_is_named_with_those_that_do() {
    let root = single_machine();
    root.put("/etc/muster/conf.d/host.toml", "host.skip = [\"swapfile\", \"swap\"]\n");
    let notes = root.loaded().notes;
    assert!(
        notes.len() == 1 && notes[0].contains("\"swapfile\"") && notes[0].contains(" swap,"),
        "{notes:?}"
    );
}

#[test]
fn a_huge_input_gives_a_short_error() {
    let keys: String = (0..50_000).map(|number| format!("key{number} = 1\n")).collect();
    let flags: String = (0..50_000).map(|number| format!("K{number} = 1\n")).collect();
    for text in
        [keys, format!("[k3s.server-config]\n{flags}"), format!("node-name = \"{}\"", "x".repeat(900_000))]
    {
        let root = single_machine();
        root.put("/etc/muster/conf.d/huge.toml", &text);
        assert!(root.refused().concat().len() < 10_000);
    }
}

#[test]
fn the_keys_that_a_later_table_drops_are_named() {
    let root = single_machine();
    root.put("/etc/muster/conf.d/10.toml", "[k3s.server-config]\ndebug = true\nnode-label = [\"a=b\"]\n");
    root.put("/etc/muster/conf.d/20.toml", "[k3s.server-config]\ndebug = false\n");
    let loaded = root.loaded();
    assert_eq!(loaded.settings.k3s.server_config.len(), 1);
    assert_eq!(loaded.list_warnings(), []);
    let output = &loaded.overridden.iter().find(|line| line.key.ends_with("node-label")).unwrap().text;
    assert!(output.contains("10.toml:1 has no effect, because /etc/muster/conf.d/20.toml"), "{output}");
    root.put("/etc/muster/conf.d/20.toml", "[k3s.server-config]\n");
    assert!(root.loaded().overridden.is_empty());
}

#[test]
fn a_damaged_new_token_does_not_bring_the_retired_one_back() {
    let root = Root::with_token();
    root.put("/etc/muster/muster.toml", TOKEN_FILE);
    root.put("/var/lib/muster/next-token.json", "{\"token\":\"muster-next-07");
    let errors = root.load(&[], &Flags::default()).expect_err("a refusal");
    let refusal = lines(&errors).concat();
    assert!(refusal.contains("next-token.json") && !refusal.contains("muster-next"), "{refusal}");
    assert!(errors.fingerprint.is_unchanged());
    fs::remove(&root.path("/var/lib/muster/next-token.json")).expect("it is deleted");
    assert!(!errors.fingerprint.is_unchanged(), "the agent must notice that");
    root.loaded();
}
