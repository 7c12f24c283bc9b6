//! Runs HAProxy, and optionally Keepalived, on a balancer (a machine that only balances traffic), and keeps their
//! configuration files up to date with the cluster's servers.

#![allow(clippy::disallowed_types, reason = "it runs a service, which has no end to report")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use muster_core::types::{Rule, Why, chain, lock};
use muster_policies::address::Program;
use muster_sys::edge::net::netif;
use muster_sys::edge::systemd::Init;
use muster_sys::edge::task::{Task, spawn};
use muster_sys::edge::{clock, exec, fs};

use super::api_proxy::HealthChecker;
use super::server_list::ServerListClient;
use muster_daemon::balance::config::{Keepalived, MANAGED_HEADER, haproxy_of_balancer, may_replace};

/// How often the server list is checked.
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// A full check also verifies that the programs run, and retries a failure.
const ROUNDS_PER_FULL_CHECK: u32 = 5;
/// How long [`elsewhere_file`] stays valid, so that Keepalived decides alone once Muster has stopped.
const ELSEWHERE_LIFETIME_SECONDS: u64 = 10;
/// How long a program may take to check its file, and to stop.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(20);
const FIX_ADVICE: &str = "fix what is named; Muster tries again by itself";

/// A program's service, and the file that Muster keeps for it.
struct Service {
    name: &'static str,
    file: &'static str,
    /// The arguments that validate a file; its path follows.
    test_args: &'static [&'static str],
}

fn describe(program: Program) -> Service {
    match program {
        Program::Haproxy => {
            Service { name: "haproxy", file: "/etc/haproxy/haproxy.cfg", test_args: &["-c", "-f"] }
        }
        Program::Keepalived => {
            Service { name: "keepalived", file: "/etc/keepalived/keepalived.conf", test_args: &["-t", "-f"] }
        }
    }
}

/// The programs whose configuration files Muster has written.
pub(super) fn list_managed_programs() -> BTreeSet<Program> {
    let is_managed = |program: &Program| {
        let text = fs::known_text(&fs::on_host(describe(*program).file));
        text.assume_absent("the program may be somebody else's")
            .is_some_and(|text| text.starts_with(MANAGED_HEADER.trim_end()))
    };
    [Program::Keepalived, Program::Haproxy].into_iter().filter(is_managed).collect()
}

/// Stops a program, and restores the configuration file that it had before Muster. The file is changed last, so
/// that [`list_managed_programs`] still finds the program if the stop fails.
pub(super) async fn stop_and_restore_config(program: Program, init: &dyn Init) -> anyhow::Result<()> {
    let Service { name, file, .. } = describe(program);
    let path = fs::on_host(file);

    // A program whose state is unknown is stopped, too, because it may still hold the address.
    let state = init.state(name).await;
    let may_run = state.yes().is_none_or(|state| state.enabled || state.is_up());
    if !state.is_absent() && may_run {
        // The program is stopped even if it could not be disabled.
        let disabled = init.disable(name).await;
        init.stop(name, PROGRAM_TIMEOUT).await?;
        disabled?;
    }

    let original = original_config_path(file);
    if fs::known_there(&original).is_absent() {
        return Ok(fs::remove(&path)?);
    }
    Ok(fs::rename(&original, &path)?)
}

fn original_config_path(file: &str) -> PathBuf {
    fs::on_host(&format!("{file}.before-muster"))
}

/// Holds the uptime at which Muster last saw that another machine has the floating address. Otherwise it is empty.
fn elsewhere_file(run_dir: &Path) -> PathBuf {
    run_dir.join("address-elsewhere")
}

/// Records whether Muster's election gives the floating address to another machine. Keepalived's health check then
/// fails on this machine, so that Keepalived follows the election.
pub(super) fn set_address_elsewhere(run_dir: &Path, is_elsewhere: bool) {
    let text = if is_elsewhere { clock::since_boot().as_secs().to_string() } else { String::new() };
    if fs::known_text(&elsewhere_file(run_dir)).assume_absent("it is written again").as_ref() != Some(&text)
        && let Err(error) = fs::write_volatile(&elsewhere_file(run_dir), text.as_bytes(), 0o644)
    {
        tracing::warn!("{}", chain(&error));
    }
}

/// Whether a running agent reports that another machine has the floating address.
pub fn is_elsewhere(run_dir: &Path) -> bool {
    let text = fs::known_text(&elsewhere_file(run_dir)).assume_absent("Keepalived then decides alone");
    let at = text.and_then(|text| text.trim().parse::<u64>().ok());
    at.is_some_and(|at| clock::since_boot().as_secs().saturating_sub(at) < ELSEWHERE_LIFETIME_SECONDS)
}

/// Maintains the programs' files until it is dropped. The programs keep running.
pub(super) struct Programs {
    fault: Arc<Mutex<Option<Why>>>,
    _task: Task,
}

impl Programs {
    /// `floating` is the address that Keepalived gives to one of the balancers.
    pub(super) fn begin(
        checker: HealthChecker,
        server_list: ServerListClient,
        floating: Option<IpAddr>,
        run_dir: &Path,
        init: &Arc<dyn Init>,
    ) -> Self {
        let fault = Arc::default();
        // Read Muster's own path only once, because it changes when an upgrade replaces the binary.
        let muster = std::env::current_exe().unwrap_or_default();
        // Until the election has decided, assume that another machine has the address.
        set_address_elsewhere(run_dir, /* is_elsewhere */ true);
        let worker = ProgramWorker {
            init: Arc::clone(init),
            fault: Arc::clone(&fault),
            running_configs: BTreeMap::new(),
            muster,
        };
        let task = Task(spawn(worker.run(checker, server_list, floating)));
        Self { fault, _task: task }
    }

    pub(super) fn fault(&self) -> Arc<Mutex<Option<Why>>> {
        Arc::clone(&self.fault)
    }
}

struct ProgramWorker {
    init: Arc<dyn Init>,
    fault: Arc<Mutex<Option<Why>>>,
    /// The configuration that each program runs with.
    running_configs: BTreeMap<&'static str, String>,
    muster: PathBuf,
}

impl ProgramWorker {
    async fn run(mut self, checker: HealthChecker, server_list: ServerListClient, floating: Option<IpAddr>) {
        for round in 0_u32.. {
            server_list.refresh(&checker.servers()).await;
            let servers: Vec<IpAddr> = checker.servers().into_iter().collect();
            if !servers.is_empty() {
                let own = checker.reader.own_address;
                let haproxy_text = haproxy_of_balancer(&servers, own, checker.gossip_port);
                let mut configs = vec![(Program::Haproxy, haproxy_text)];
                if let Some(floating) = floating
                    && let Some(text) = render_keepalived(floating, own, &server_list, &self.muster)
                {
                    configs.push((Program::Keepalived, text));
                }

                let is_full_check = round % ROUNDS_PER_FULL_CHECK == 0;
                let fault = self.apply_all(configs, is_full_check).await;
                if *lock(&self.fault) != fault {
                    if let Some(why) = &fault {
                        tracing::warn!(rule = %why.rule, "{}", why.detail);
                    }
                    *lock(&self.fault) = fault;
                    checker.reader.wake.notify_one();
                }
            }
            tokio::time::sleep(ROUND_INTERVAL).await;
        }
    }

    /// Makes each program run with its configuration, even if another one fails. Returns the first fault.
    async fn apply_all(&mut self, configs: Vec<(Program, String)>, is_full_check: bool) -> Option<Why> {
        let earlier_fault = lock(&self.fault).clone();
        // After a fault, leave the programs alone until the next full check.
        if earlier_fault.is_some() && !is_full_check {
            return earlier_fault;
        }

        let mut first_fault = None;
        for (program, text) in configs {
            let result = self.ensure_running(program, &text, is_full_check).await;
            first_fault = first_fault.or(result.err());
        }
        first_fault
    }

    /// Makes a program run with this configuration. An unchanged one is checked only if `is_full_check` is true.
    async fn ensure_running(&mut self, program: Program, text: &str, is_full_check: bool) -> Result<(), Why> {
        let Service { name, file, .. } = describe(program);
        let is_unchanged = self.running_configs.get(name).is_some_and(|runs| runs == text);
        if is_unchanged && !is_full_check {
            return Ok(());
        }
        let next = format!("{FIX_ADVICE}. To see more: journalctl -u {name}");
        let failed = |cause: String| Why::new(Rule::BalancerProgramFailed, cause, next.clone());
        self.replace_config(program, text).await?;
        let state = self.init.state(name).await;
        let state = state.yes();
        if state.is_none_or(|state| !state.enabled) {
            self.init.enable(name).await.map_err(|error| failed(chain(&error)))?;
        }
        let has_crashed = state.is_some_and(|state| state.active == "failed" || state.sub == "auto-restart");
        if is_unchanged && has_crashed {
            // It was already started with this configuration, so report the crash, whatever this new start gives.
            let _ = self.init.start(name).await;
            return Err(failed(format!("{name} exits as soon as it starts")));
        }
        if state.is_none_or(|state| !state.is_up()) {
            self.init.start(name).await.map_err(|error| failed(chain(&error)))?;
            tracing::info!(program = name, "started");
        } else if !is_unchanged {
            // The running program may have read the file before the change.
            self.init.reload_service(name).await.map_err(|error| failed(chain(&error)))?;
            tracing::info!(program = name, file, "reads its file again");
        }
        self.running_configs.insert(name, text.to_owned());
        Ok(())
    }

    /// Replaces the file after the program has validated the new one.
    async fn replace_config(&self, program: Program, text: &str) -> Result<(), Why> {
        let Service { name, file, test_args } = describe(program);
        let failed = |cause: String| Why::new(Rule::BalancerProgramFailed, cause, FIX_ADVICE);
        let path = &fs::on_host(file);
        let current_text = fs::read_text(path).map_err(|error| failed(chain(&error)))?.unwrap_or_default();
        if current_text == text {
            return Ok(());
        }
        if !may_replace(&current_text) {
            return Err(Why::new(
                Rule::BalancerFileKept,
                format!("{file} has frontends or addresses that Muster did not write: it is left alone"),
                format!(
                    "move what it serves to another machine and remove the file, or set balancer.engine \
                     = \"muster\" and stop {name}"
                ),
            ));
        }
        let new = format!("{}.muster", path.display());
        fs::write_atomic(Path::new(&new), text.as_bytes(), 0o644).map_err(|error| {
            let cause = chain(&error);
            failed(format!("{name} is not installed, or its directory cannot be written: {cause}"))
        })?;
        let args: Vec<&str> = test_args.iter().copied().chain([new.as_str()]).collect();
        if let Err(error) = exec::run(name, &args, PROGRAM_TIMEOUT).await {
            let _ = fs::remove(Path::new(&new));
            return Err(failed(chain(&error)));
        }
        let is_operators_file =
            !current_text.is_empty() && !current_text.starts_with(MANAGED_HEADER.trim_end());
        if is_operators_file {
            fs::rename(path, &original_config_path(file)).map_err(|error| failed(chain(&error)))?;
        }
        fs::rename(Path::new(&new), path).map_err(|error| failed(chain(&error)))
    }
}

fn render_keepalived(
    floating: IpAddr,
    own: IpAddr,
    server_list: &ServerListClient,
    muster: &Path,
) -> Option<String> {
    let others: Vec<IpAddr> = server_list.balancers().into_iter().filter(|ip| *ip != own).collect();
    let interface = netif::interface_of(own)?;
    let muster = muster.to_str()?;
    Some(Keepalived { floating, own, interface: &interface, others: &others, muster }.text())
}

#[cfg(test)]
mod tests;
