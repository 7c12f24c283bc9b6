//! A stand-in for k3s, for tests only: k3s's command line, files, endpoints, log lines and exit codes over a
//! real etcd. It runs no container. Its version, its first log line and every Node object mark it as a
//! stand-in.

mod access;
mod agent;
mod api;
mod args;
mod audit;
mod auth;
mod balancer;
mod bootstrap;
mod clock;
mod controllers;
mod datastore;
mod deploy;
mod document;
mod encryption;
mod etcd;
mod external;
mod flags;
mod http;
mod issue;
mod join;
mod keys;
mod kine;
mod kubectl;
mod kubelet;
mod leader;
mod logs;
mod material;
mod members;
mod network;
mod nodepassword;
mod paths;
mod pki;
mod prepare;
mod reset;
mod server;
mod settings;
mod shared;
mod snapshot;
mod store;
mod supervisor;
mod token;

use std::path::Path;

use crate::args::Parsed;

/// Notifies systemd that the start is complete, if systemd waits for that.
pub fn notify_ready() {
    if let Err(e) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        logs::warn(format!("cannot notify the service manager: {e}"));
    }
}

fn print_version() {
    // k3s prints the name under which it was called, even the temporary name of a download.
    let called = std::env::args_os().next().map(std::path::PathBuf::from);
    let name = called.as_deref().and_then(std::path::Path::file_name).unwrap_or("k3s".as_ref());
    let name = if name == "k3s-standin" { "k3s".into() } else { name.to_string_lossy() };
    logs::out(format_args!("{name} version {} (stand-in)", settings::version()));
    logs::out(format_args!("This is a stand-in for tests. It is not k3s and runs no containers."));
}

fn parse(command: &str, arguments: &[String]) -> Result<Parsed, String> {
    let parsed = args::parse(command, arguments, &|name| std::env::var(name).ok())?;
    logs::set_debug(parsed.is_set("debug"));
    for flag in &parsed.unknown {
        logs::warn(format!("Unknown flag {flag} found in config.yaml, skipping\n"));
    }
    Ok(parsed)
}

fn announce() {
    logs::warn(
        "This is a stand-in for k3s, made for tests: etcd is real, the rest is imitated, no container runs",
    );
}

/// Logs k3s's words for an argument that a component does not know. The stand-in has no list of those flags, so
/// only names with `no-such-` are unknown, and the one that this release has removed.
fn refuses_argument(parsed: &Parsed) -> bool {
    const COMPONENTS: [(&str, &str); 3] = [
        ("kube-apiserver-arg", "apiserver exited"),
        ("kube-proxy-arg", "failed to validate kube-proxy conntrack configuration"),
        ("kubelet-arg", "kubelet exited: failed to parse kubelet flag"),
    ];
    let removed = settings::removed_kubelet_flag();
    let is_unknown = |argument: &&String| {
        argument.contains("no-such-") || argument.split('=').next() == removed.as_deref()
    };
    for (flag, words) in COMPONENTS {
        if let Some(argument) = parsed.list(flag).iter().filter(is_unknown).min() {
            let name = argument.split('=').next().unwrap_or_default();
            let cause = format!("{words}: unknown flag: --{name}");
            logs::error(format!("Shutdown request received: {}", logs::go_quote(&cause)));
            return true;
        }
    }
    false
}

/// With `kube-scheduler-arg: crash-after=SECONDS`, the server ends as k3s does when one of its components exits.
fn schedule_crash(parsed: &Parsed) {
    for argument in parsed.list("kube-scheduler-arg") {
        let Some(Ok(seconds)) = argument.strip_prefix("crash-after=").map(str::parse) else { continue };
        std::thread::spawn(move || {
            std::thread::sleep(std::time::Duration::from_secs(seconds));
            logs::error(format!("Shutdown request received: \"scheduler exited: crash-after={seconds}\""));
            let _ = nix::sys::signal::kill(nix::unistd::getpid(), nix::sys::signal::SIGTERM);
        });
    }
}

async fn dispatch(name: &str, arguments: &[String]) -> Result<(), String> {
    match name {
        "kubectl" => {
            if let Err(e) = kubectl::run(arguments).await {
                eprintln!("{e}");
                std::process::exit(1);
            }
            return Ok(());
        }
        "crictl" | "ctr" => return Err(format!("{name}: the stand-in runs no containers")),
        _ => {}
    }
    let Some((command, rest)) = arguments.split_first() else {
        print_version();
        return Ok(());
    };
    match command.as_str() {
        "--version" | "-v" => print_version(),
        "server" => {
            announce();
            let parsed = parse("server", rest)?;
            if refuses_argument(&parsed) {
                return Ok(());
            }
            let settings = settings::server(&parsed)?;
            schedule_crash(&parsed);
            return server::run(settings).await;
        }
        "agent" => {
            announce();
            let parsed = parse("agent", rest)?;
            if refuses_argument(&parsed) {
                return Ok(());
            }
            let settings = settings::agent(&parsed)?;
            return run_agent(settings).await;
        }
        "etcd-snapshot" => {
            let Some((verb, rest)) = rest.split_first() else {
                logs::out(format_args!("usage: k3s etcd-snapshot save|ls|delete|prune"));
                return Ok(());
            };
            let parsed = parse("etcd-snapshot", rest)?;
            let settings = settings::server(&parsed)?;
            return snapshot::command(verb, &parsed, &settings).await;
        }
        "kubectl" => return Box::pin(dispatch("kubectl", rest)).await,
        "crictl" | "ctr" => return Box::pin(dispatch(command, rest)).await,
        other => return Err(format!("No help topic for '{other}'")),
    }
    Ok(())
}

async fn run_agent(settings: settings::Agent) -> Result<(), String> {
    use tokio::signal::unix::{SignalKind, signal};
    let broken = |e: std::io::Error| format!("cannot handle signals: {e}");
    let mut terminate = signal(SignalKind::terminate()).map_err(broken)?;
    let mut interrupt = signal(SignalKind::interrupt()).map_err(broken)?;
    tokio::select! {
        result = agent::run(settings) => match result {
            // The watchdog's end is a controlled one: exit status 0, as in k3s.
            Err(e) if e.starts_with("failed to wait for API server") => {
                logs::error(format!("Shutdown request received: {}", logs::go_quote(&e)));
                Ok(())
            }
            other => other,
        },
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

fn main() {
    // This fails only if a provider is already installed, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut arguments: Vec<String> = std::env::args().collect();
    let called = arguments.remove(0);
    let name = Path::new(&called).file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
    let runtime = match tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("k3s")
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => logs::fatal(format!("Error: {e}")),
    };
    if let Err(e) = runtime.block_on(dispatch(&name, &arguments)) {
        logs::fatal(format!("Error: {e}"));
    }
    // Tasks that still wait for a peer must not delay the end.
    runtime.shutdown_background();
}
