//! The etcd child process: one member, with the settings of k3s's embedded etcd. It dies with this process.

use std::path::PathBuf;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::sync::watch;

use crate::logs;
use crate::paths::{self, Paths};

/// How this member starts.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The etcd program.
    pub program: String,
    /// Member name.
    pub name: String,
    /// Address of peers and clients.
    pub address: String,
    /// The only loopback address on which it listens, in URL form.
    pub loopback: &'static str,
    /// `name=url,…`; empty for an existing member.
    pub initial_cluster: String,
    /// `new` or `existing`.
    pub initial_state: &'static str,
    /// Cluster reset: one member, loopback only.
    pub reset: bool,
    /// `--etcd-expose-metrics`.
    pub expose_metrics: bool,
    /// More settings, as `name=value`.
    pub extra: Vec<String>,
}

/// Why the child is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Still running.
    Running,
    /// This member was removed from its cluster.
    Removed,
    /// Asked to stop.
    Stopped,
    /// Anything else.
    Failed,
}

/// The running child.
pub struct Member {
    pid: Pid,
    stopping: Arc<AtomicBool>,
    exit: watch::Receiver<Exit>,
    last_error: Arc<Mutex<String>>,
}

/// The stand-in queries its own member on this port, on loopback and without TLS. With TLS, etcd's gateway
/// costs about twice as much.
pub const OWN_PORT: u16 = 12_379;

/// The time that etcd needs after its start to set up its listeners.
const STARTING: Duration = Duration::from_secs(2);
/// etcd logs this at every request of the stand-in. k3s uses gRPC, so its log has no such lines.
const GATEWAY_WARNING: &str = "ignoring common name in gRPC-gateway proxy request";
/// Log fragments with which etcd reports its removal.
const REMOVED: [&str; 3] = [
    "the member has been permanently removed",
    "this member has been permanently removed",
    // A removed etcd panics if it is asked for its status before it ends (etcd-io/etcd#21966). The stand-in
    // asks far more often than k3s.
    "failed to find local ID in cluster members",
];

fn config_text(plan: &Plan, paths: &Paths) -> String {
    let host = if plan.address.contains(':') { format!("[{}]", plan.address) } else { plan.address.clone() };
    let loopback = plan.loopback;
    let urls = |scheme: &str, port: u16, own: bool| {
        let mut text = format!("{scheme}://{loopback}:{port}");
        if own && !plan.reset {
            text.push_str(&format!(",{scheme}://{host}:{port}"));
        }
        text
    };
    let file = |name: &str| paths.tls(name).to_string_lossy().into_owned();
    let advertised_client = if plan.reset { loopback } else { &host };
    let mut config = json!({
        "name": plan.name,
        "data-dir": paths.etcd(),
        "listen-client-urls": format!("{},{}", urls("https", 2379, true), urls("http", OWN_PORT, false)),
        "advertise-client-urls": format!("https://{advertised_client}:2379"),
        "listen-peer-urls": urls("https", 2380, true),
        "listen-metrics-urls": urls("http", 2381, plan.expose_metrics),
        "initial-advertise-peer-urls": format!("https://{host}:2380"),
        "force-new-cluster": plan.reset,
        // Off by default when the settings come from a file.
        "enable-grpc-gateway": true,
        "heartbeat-interval": 500,
        "election-timeout": 5000,
        "snapshot-count": 10000,
        "experimental-initial-corrupt-check": true,
        "logger": "zap",
        "log-outputs": ["stderr"],
        "client-transport-security": {
            "client-cert-auth": true,
            "cert-file": file("etcd/server-client.crt"),
            "key-file": file("etcd/server-client.key"),
            "trusted-ca-file": file("etcd/server-ca.crt"),
        },
        "peer-transport-security": {
            "client-cert-auth": true,
            "cert-file": file("etcd/peer-server-client.crt"),
            "key-file": file("etcd/peer-server-client.key"),
            "trusted-ca-file": file("etcd/peer-ca.crt"),
        },
    });
    if !plan.initial_cluster.is_empty() {
        config["initial-cluster"] = json!(plan.initial_cluster);
        config["initial-cluster-state"] = json!(plan.initial_state);
    }
    for (name, value) in plan.extra.iter().filter_map(|arg| arg.split_once('=')) {
        // Parse numbers and booleans as such, as k3s does.
        config[name.trim_start_matches('-')] = serde_json::from_str(value).unwrap_or_else(|_| json!(value));
    }
    format!("{config:#}\n")
}

impl Member {
    /// Writes etcd's configuration next to its data and starts it.
    ///
    /// # Errors
    /// When the program cannot be started.
    pub fn start(plan: &Plan, paths: &Paths) -> Result<Self, String> {
        let config: PathBuf = paths.etcd().join("config");
        paths::write_secret(&config, &config_text(plan, paths))?;
        let mut command = Command::new(&plan.program);
        command
            .arg("--config-file")
            .arg(&config)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        // etcd supports sd_notify itself, but only this program may send READY.
        command.env_remove("NOTIFY_SOCKET");
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("ETCD_") {
                command.env_remove(name);
            }
        }
        // Many members share the test machine. One thread each and less garbage collection cut the cost by a
        // fifth.
        command.env("GOMAXPROCS", "1").env("GOGC", "400");
        prepare_child(&mut command);
        let mut child = command.spawn().map_err(|e| format!("failed to start {}: {e}", plan.program))?;
        let pid = child.id().and_then(|id| i32::try_from(id).ok()).ok_or("etcd ended at once")?;
        let stderr = child.stderr.take().ok_or("etcd has no standard error")?;
        let stopping = Arc::new(AtomicBool::new(false));
        let (sender, exit) = watch::channel(Exit::Running);
        let asked = Arc::clone(&stopping);
        let tombstone = paths.tombstone();
        let born = std::time::Instant::now();
        let last_error = Arc::new(Mutex::new(String::new()));
        let errors = Arc::clone(&last_error);
        tokio::spawn(async move {
            let mut removed = false;
            let mut lines = BufReader::new(stderr).lines();
            while let Ok(Some(line)) = lines.next_line().await {
                if line.contains(GATEWAY_WARNING) {
                    continue;
                }
                removed |= REMOVED.iter().any(|words| line.contains(words));
                if let (Some(error), Ok(mut last)) = (fatal_error(&line), errors.lock()) {
                    *last = error;
                }
                logs::raw(&line);
            }
            let status = child.wait().await;
            let reason = if removed && born.elapsed() < STARTING {
                // As k3s sometimes does, when its select takes the other error: it writes no tombstone and
                // waits forever.
                logs::error("etcd exited: server is stopping");
                Exit::Removed
            } else if removed {
                write_tombstone(&tombstone);
                Exit::Removed
            } else if asked.load(Ordering::Relaxed) {
                logs::info("etcd server stopped");
                Exit::Stopped
            } else {
                let text = status.map_or_else(|e| e.to_string(), |s| s.to_string());
                logs::error(format!("etcd exited: {text}"));
                Exit::Failed
            };
            sender.send_replace(reason);
        });
        Ok(Self { pid: Pid::from_raw(pid), stopping, exit, last_error })
    }

    /// The last fatal error that etcd logged, or a fallback text.
    pub fn last_error(&self) -> String {
        let text = self.last_error.lock().map(|t| t.clone()).unwrap_or_default();
        if text.is_empty() { "etcd ended".to_owned() } else { text }
    }

    /// Changes when the child ends.
    pub fn exit(&self) -> watch::Receiver<Exit> {
        self.exit.clone()
    }

    /// Asks the child to end and waits; after ten seconds it is killed.
    pub async fn stop(&self) {
        let mut exit = self.exit.clone();
        if *exit.borrow() != Exit::Running {
            return;
        }
        logs::info("Stopping etcd server...");
        self.stopping.store(true, Ordering::Relaxed);
        let _ = kill(self.pid, Signal::SIGTERM);
        let ended = exit.wait_for(|e| *e != Exit::Running);
        if tokio::time::timeout(Duration::from_secs(10), ended).await.is_err() {
            let _ = kill(self.pid, Signal::SIGKILL);
        }
    }
}

/// The error of a zap line of level fatal or panic.
fn fatal_error(line: &str) -> Option<String> {
    let value: serde_json::Value = serde_json::from_str(line).ok()?;
    let level = value["level"].as_str()?;
    if !matches!(level, "fatal" | "panic") {
        return None;
    }
    value["error"].as_str().or(value["msg"].as_str()).map(str::to_owned)
}

fn write_tombstone(path: &std::path::Path) {
    if let Err(e) = paths::write_secret(path, "") {
        logs::fatal(format!("Failed to write tombstone file to {}: {e}", path.display()));
    }
    logs::info("This node has been removed from the cluster - please restart k3s to rejoin the cluster");
}

#[allow(unsafe_code)]
fn prepare_child(command: &mut Command) {
    // SAFETY: between fork and exec only prctl(2) is called, which is async-signal-safe and allocates
    // nothing.
    unsafe {
        command.pre_exec(|| {
            // Go's runtime sleeps for 20 µs at a time while it works. Let the kernel round that up.
            nix::sys::prctl::set_timerslack(10_000_000)?;
            Ok(nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?)
        });
    }
}
