//! OpenRC, the init system of Alpine.

use std::fs::File;
use std::io::{ErrorKind, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use muster_core::types::{Known, try_yes};

use super::{COMMAND_TIMEOUT, Init, InitError, InitKind, QUERY_TIMEOUT, UnitState, sync_links};
use crate::edge::{exec, fs};

/// OpenRC, by `rc-service` and `rc-update`; logs are the files that our init scripts write.
#[derive(Debug, Clone)]
pub struct OpenRc {
    scripts: PathBuf,
    runlevel: PathBuf,
    logs: PathBuf,
    /// Where supervise-daemon keeps each service's values, such as its `start_count`.
    service_values: PathBuf,
    rc_service_program: String,
}

impl Default for OpenRc {
    fn default() -> Self {
        Self::at(Path::new("/"))
    }
}

impl OpenRc {
    pub fn at(root: &Path) -> Self {
        Self {
            scripts: root.join("etc/init.d"),
            runlevel: root.join("etc/runlevels/default"),
            logs: root.join("var/log"),
            service_values: root.join("run/openrc/options"),
            rc_service_program: "rc-service".to_owned(),
        }
    }

    async fn run_command(
        &self,
        doing: &'static str,
        program: &str,
        args: &[&str],
        timeout: Duration,
    ) -> Result<(), InitError> {
        // This name is only for the error message.
        let service = args.iter().find(|arg| arg.starts_with("k3s")).copied().unwrap_or(program).to_owned();
        let result = exec::run(program, args, timeout).await;
        result.map(drop).map_err(|source| InitError { doing, service, source })
    }

    async fn state(&self, service: &str) -> Known<UnitState> {
        // Without its script, the service is absent.
        try_yes!(fs::known_there(&self.scripts.join(service)));
        let enabled = muster_core::types::try_known!(fs::known_there(&self.runlevel.join(service))).is_some();
        let what = format!("service {service}");
        let out = exec::output(&self.rc_service_program, &[service, "status"], QUERY_TIMEOUT).await;
        let code = try_yes!(Known::of_result(what.clone(), out)).code;
        let Some((active, sub)) = rc_status(code) else {
            return Known::unknown(what, format!("rc-service status: {code:?}"));
        };
        let count = fs::known_text(&self.service_values.join(service).join("start_count"));
        let restarts = count.yes().and_then(|text| text.trim().parse().ok()).unwrap_or(0);
        let (active, sub) = (active.to_owned(), sub.to_owned());
        Known::Yes(UnitState { active, sub, enabled, restarts, ..UnitState::default() })
    }
}

/// The sub-state of a service that OpenRC counts as started, although its process has ended.
const CRASHED: &str = "crashed";

/// Maps the exit code of `rc-service NAME status` (OpenRC's `runscript` codes) to systemd's state and sub-state.
fn rc_status(code: Option<i32>) -> Option<(&'static str, &'static str)> {
    match code? {
        0 => Some(("active", "running")),
        3 => Some(("inactive", "dead")),
        4 => Some(("deactivating", "stopping")),
        8 => Some(("activating", "starting")),
        16 => Some(("inactive", "inactive")),
        32 => Some(("failed", CRASHED)),
        _ => None,
    }
}

#[async_trait]
impl Init for OpenRc {
    fn kind(&self) -> InitKind {
        InitKind::OpenRc
    }

    async fn states(&self, services: &[&str]) -> Vec<Known<UnitState>> {
        let mut states = Vec::new();
        for service in services {
            states.push(self.state(service).await);
        }
        states
    }

    async fn reload(&self) -> Result<(), InitError> {
        // OpenRC reads a script at each start, so there is nothing to reload.
        Ok(())
    }

    async fn start(&self, service: &str) -> Result<(), InitError> {
        // OpenRC keeps a service whose process has ended as `started`, and starting it does nothing. So its
        // state is cleared first.
        if self.state(service).await.yes().is_some_and(|state| state.sub == CRASHED) {
            self.run_command("clear", &self.rc_service_program, &[service, "zap"], COMMAND_TIMEOUT).await?;
        }
        // Our script runs k3s under supervise-daemon, so that the start returns at once.
        self.run_command("start", &self.rc_service_program, &["--nodeps", service, "start"], COMMAND_TIMEOUT)
            .await
    }

    async fn stop(&self, service: &str, timeout: Duration) -> Result<(), InitError> {
        self.run_command("stop", &self.rc_service_program, &["--nodeps", service, "stop"], timeout).await
    }

    async fn reload_service(&self, service: &str) -> Result<(), InitError> {
        self.run_command("reload", &self.rc_service_program, &[service, "reload"], COMMAND_TIMEOUT).await
    }

    async fn enable(&self, service: &str) -> Result<(), InitError> {
        self.run_command("enable", "rc-update", &["add", service, "default"], COMMAND_TIMEOUT).await?;
        sync_links(&self.runlevel);
        Ok(())
    }

    async fn disable(&self, service: &str) -> Result<(), InitError> {
        if fs::known_there(&self.runlevel.join(service)).is_absent() {
            return Ok(());
        }
        self.run_command("disable", "rc-update", &["del", service, "default"], COMMAND_TIMEOUT).await?;
        sync_links(&self.runlevel);
        Ok(())
    }

    async fn tail(&self, service: &str, lines: usize) -> Known<String> {
        let path = self.logs.join(format!("{service}.log"));
        match read_end(&path) {
            Ok(text) => {
                let all: Vec<&str> = text.lines().collect();
                Known::Yes(all[all.len().saturating_sub(lines)..].join("\n"))
            }
            Err(error) if error.kind() == ErrorKind::NotFound => Known::Absent,
            Err(error) => Known::unknown(path.display().to_string(), error.to_string()),
        }
    }
}

/// The last 64 KiB of a log, from the first whole line on: the file may be large.
fn read_end(path: &Path) -> std::io::Result<String> {
    const MAX_TAIL_BYTES: u64 = 64 * 1024;
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    let skipped = length.saturating_sub(MAX_TAIL_BYTES);
    file.seek(SeekFrom::Start(skipped))?;
    let mut bytes = Vec::new();
    file.take(MAX_TAIL_BYTES).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    let whole = if skipped == 0 { &*text } else { text.split_once('\n').unwrap_or_default().1 };
    Ok(whole.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openrc_codes_are_told_in_systemd_words() {
        assert_eq!(rc_status(Some(32)), Some(("failed", "crashed")));
        assert_eq!(rc_status(Some(0)), Some(("active", "running")));
        assert_eq!(rc_status(Some(1)), None);
        assert_eq!(rc_status(None), None);
    }

    /// A stand-in keeps a service's state as OpenRC does: it stays `started` after its process has ended, and
    /// a start then does nothing.
    #[tokio::test]
    async fn a_service_whose_process_has_ended_starts_again() {
        let root = tempfile::tempdir().unwrap();
        let (program, state, runs) =
            (root.path().join("rc-service"), root.path().join("state"), root.path().join("runs"));
        let script = format!(
            "#!/bin/sh\nstate={}\nfor verb; do :; done\ncase $verb in\nstatus) [ -e $state ] && exit 32; exit 3;;\n\
             zap) rm -f $state;;\nstart) [ -e $state ] && exit 0; touch $state; echo run >>{};;\nesac\n",
            state.display(),
            runs.display()
        );
        fs::write_atomic(&program, script.as_bytes(), 0o755).unwrap();
        let mut init = OpenRc::at(root.path());
        init.rc_service_program = program.display().to_string();
        fs::create_directory(&init.scripts, 0o755).unwrap();
        fs::write_atomic(&init.scripts.join("muster-reset"), b"", 0o755).unwrap();
        for times in 1..=2 {
            init.start("muster-reset").await.unwrap();
            let ran = fs::read_text(&runs).unwrap().unwrap_or_default();
            assert_eq!(ran.lines().count(), times);
        }
    }
}
