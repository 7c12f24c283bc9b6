//! Finds k3s by its process, whatever its unit is called, and tells the operator how to rename an unusual unit.

use std::path::{Path, PathBuf};

use muster_core::k3s::K3sRole;
use muster_k3s::Paths;
use muster_k3s::config::render::shell_word;
use muster_sys::edge::fs;

use super::service::unit_file;

/// The directories of systemd's units, in order of precedence.
const UNIT_DIRECTORIES: [&str; 3] = ["etc/systemd/system", "usr/lib/systemd/system", "lib/systemd/system"];

#[derive(Debug, PartialEq, Eq)]
pub struct RunningK3s {
    pub role: K3sRole,
    /// The name of its unit, without `.service`.
    pub service: String,
    /// A server's data directory. k3s hides its flags, so it is derived from the working directory, `DATA_DIR/server`.
    pub data_dir: Option<PathBuf>,
}

/// The k3s that a service runs on this machine. A k3s in a container is ignored, as part of another cluster.
pub fn find(paths: &Paths) -> Option<RunningK3s> {
    let processes = paths.root.join("proc");
    let pids = fs::known_names(&processes).assume_absent("without /proc, k3s is still found by its unit")?;
    pids.iter().find_map(|pid| inspect_process(&processes.join(pid)))
}

/// `None` unless this directory of `/proc` belongs to a k3s server or agent in a systemd service.
fn inspect_process(process: &Path) -> Option<RunningK3s> {
    let read = |name: &str| fs::read_text(&process.join(name)).ok().flatten();
    if !read("comm")?.starts_with("k3s") {
        return None;
    }
    let command_line = read("cmdline")?;
    let subcommand = command_line.split(['\0', ' ']).skip(1).find(|word| !word.starts_with('-'))?;
    let role = match subcommand {
        "server" => K3sRole::Server,
        "agent" => K3sRole::Agent,
        _ => return None,
    };
    let cgroups = read("cgroup")?;
    let service = cgroups.lines().find_map(|line| line.rsplit('/').next()?.strip_suffix(".service"))?;
    let working_dir = fs::known_link(&process.join("cwd"))
        .assume_absent("k3s's configuration then gives the data directory");
    let data_dir = match working_dir {
        Some(dir) if role == K3sRole::Server && dir.ends_with("server") => dir.parent().map(Path::to_owned),
        _ => None,
    };
    Some(RunningK3s { role, service: service.to_owned(), data_dir })
}

impl RunningK3s {
    /// Why Muster cannot adopt this unit, with the commands that give it the usual name and place. The caller
    /// puts the node's name in front of the text.
    pub fn explain_unusable_unit(&self, paths: &Paths) -> Option<String> {
        let role = self.role;
        let old = &self.service;
        let new = role.service();
        let is_there = |path: &PathBuf| !fs::known_entry(path).is_absent();
        let wanted = unit_file(paths, role);
        let places = UNIT_DIRECTORIES.map(|place| paths.root.join(place).join(format!("{old}.service")));
        let problem = format!("runs k3s {role} as {old}.service, and Muster needs {}", wanted.display());
        let Some(unit) = places.iter().find(|path| is_there(path)) else {
            return Some(format!("{problem}. Write that unit with the same command, and start it instead"));
        };
        if *unit == wanted {
            return None;
        }
        let quoted_old = shell_word(Path::new(old));
        let target = shell_word(&wanted);
        let mut steps = vec![format!("systemctl disable --now {quoted_old}")];
        // Move a unit in /etc, but only copy a package's unit. The copy in /etc overrides it.
        let command = if *unit == places[0] { "mv" } else { "cp" };
        steps.push(format!("{command} -b {} {target}", shell_word(unit)));
        // Rename the unit's environment files and drop-ins, too. `@` stands for the unit's name.
        for pattern in
            ["systemd/system/@.service.env", "systemd/system/@.service.d", "default/@", "sysconfig/@"]
        {
            let [from, to] = [old, new].map(|name| paths.root.join("etc").join(pattern.replace('@', name)));
            if from != to && is_there(&from) {
                steps.push(format!("mv -bT {} {}", shell_word(&from), shell_word(&to)));
                if pattern.ends_with(".env") {
                    steps.push(format!("sed -i s/{quoted_old}.service.env/{new}.service.env/ {target}"));
                }
            }
        }
        steps.extend(["systemctl daemon-reload".to_owned(), format!("systemctl enable --now {new}")]);
        Some(format!("{problem}. Run `{}`, which restarts k3s while pods keep running", steps.join(" && ")))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn put(paths: &Paths, name: &str, text: &str) {
        let path = paths.root.join(name);
        fs::create_directory(fs::directory_of(&path), 0o755).unwrap();
        fs::write_atomic(&path, text.as_bytes(), 0o600).unwrap();
    }

    fn start(paths: &Paths, pid: u8, name: &str, command: &str, group: &str) {
        for (file, text) in [("comm", name), ("cmdline", command), ("cgroup", &format!("0::{group}\n"))] {
            put(paths, &format!("proc/{pid}/{file}"), text);
        }
        std::os::unix::fs::symlink("/mnt/k3s/server", paths.root.join(format!("proc/{pid}/cwd"))).unwrap();
    }

    #[test]
    fn only_the_k3s_of_a_service_counts() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        start(&paths, 10, "game\n", "game\0server\0", "/system.slice/game.service");
        start(&paths, 11, "k3s-server\n", "/bin/k3s server\0", "/system.slice/docker-1.scope");
        start(&paths, 12, "k3s\n", "k3s\0kubectl\0logs\0agent\0", "/system.slice/cron.service");
        assert_eq!(find(&paths), None);
        start(&paths, 13, "k3s-server\n", "/opt/k3s server\0\0", "/system.slice/k3s.service");
        let found = find(&paths).unwrap();
        assert_eq!((found.role, &found.data_dir), (K3sRole::Server, &Some("/mnt/k3s".into())));
        put(&paths, "usr/lib/systemd/system/k3s.service", "");
        assert!(found.explain_unusable_unit(&paths).unwrap().contains("cp -b"));
        put(&paths, "etc/systemd/system/k3s.service", "");
        assert_eq!(found.explain_unusable_unit(&paths), None);
    }

    #[tokio::test]
    async fn the_advised_commands_rename_a_unit_with_all_its_files() {
        for old in ["k3s-node", "k3s"] {
            let root = tempfile::tempdir().unwrap();
            let paths = Paths::under(root.path());
            start(&paths, 10, "k3s-agent\n", "k3s agent\0", &format!("/system.slice/{old}.service"));
            let files = |name: &str| {
                let unit = format!("etc/systemd/system/{name}.service");
                [
                    (format!("{unit}.env"), "K3S_URL=a".to_owned()),
                    (format!("{unit}.d/proxy.conf"), "[Service]".to_owned()),
                    (format!("etc/default/{name}"), "A=1".to_owned()),
                    (unit.clone(), format!("EnvironmentFile=-/{unit}.env\n")),
                ]
            };
            files(old).iter().for_each(|(name, text)| put(&paths, name, text));
            let message = find(&paths).unwrap().explain_unusable_unit(&paths).unwrap();
            let script = format!("systemctl() {{ :; }}; {}", message.split('`').nth(1).unwrap());
            muster_sys::edge::exec::run("sh", &["-c", &script], Duration::from_secs(20)).await.unwrap();
            for ((before, _), (after, text)) in files(old).into_iter().zip(files("k3s-agent")) {
                assert!(fs::known_there(&paths.root.join(before)).is_absent());
                assert_eq!(fs::read_text(&paths.root.join(after)).unwrap(), Some(text));
            }
        }
    }
}
