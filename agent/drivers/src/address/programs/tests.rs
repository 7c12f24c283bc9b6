//! A balancer keeps HAProxy's file and service.

use muster_sys::edge::systemd::Systemd;

use super::*;
use muster_daemon::engine::testing::{Bystander, Expected, Machine, Outside, Story};

const FILE: &str = "etc/haproxy/haproxy.cfg";

struct Host {
    state: &'static str,
    is_enabled: bool,
    accepts_file: bool,
    /// The orders to systemd.
    orders: Vec<String>,
}

impl Story for Host {
    type Driver = Bystander;
    const STEPS: &[Expected] = &[];

    fn list() -> Vec<Self> {
        Vec::new()
    }

    fn run_command(&mut self, _: &mut Outside, line: &str) -> Option<String> {
        let Some(order) = line.strip_prefix("systemctl ") else { return self.accepts_file.then(String::new) };
        let verb = order.split(' ').next()?;
        match verb {
            "show" => {
                let at_boot = if self.is_enabled { "enabled" } else { "disabled" };
                return Some(format!(
                    "LoadState=loaded\nActiveState={}\nUnitFileState={at_boot}\n",
                    self.state
                ));
            }
            "enable" => self.is_enabled = true,
            "start" => self.state = "active",
            "reload" => {}
            _ => return Some(String::new()),
        }
        self.orders.push(verb.to_owned());
        Some(String::new())
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        true
    }

    fn is_safe(&self, _: &Outside) -> bool {
        true
    }
}

struct Balancer {
    machine: Machine<Host>,
    worker: ProgramWorker,
}

impl Balancer {
    fn with_file(text: &str) -> Self {
        let host = Host { state: "inactive", is_enabled: false, accepts_file: true, orders: Vec::new() };
        let machine = Machine::new(host);
        machine.with_story(|_, outside| outside.write(FILE, text));
        let worker = ProgramWorker {
            init: Arc::new(Systemd),
            fault: Arc::default(),
            running_configs: BTreeMap::new(),
            muster: PathBuf::new(),
        };
        Self { machine, worker }
    }

    /// Returns the orders to systemd, and then the rule of a failure.
    fn keep(&mut self, server: &str, checks_service: bool) -> String {
        let text = format!("{MANAGED_HEADER}\nbackend {server}\n");
        let result = self
            .machine
            .call_api(async |_| self.worker.ensure_running(Program::Haproxy, &text, checks_service).await);
        let mut words = self.machine.with_story(|host, _| std::mem::take(&mut host.orders));
        words.extend(result.err().map(|why| why.rule.to_string()));
        words.join(" ")
    }

    fn read(&self, suffix: &str) -> Option<String> {
        self.machine.with_story(|_, outside| outside.read(format!("{FILE}{suffix}")))
    }
}

#[test]
fn haproxy_is_started_once_and_reloaded_only_for_another_file() {
    let mut balancer = Balancer::with_file("global\n");
    assert_eq!(balancer.keep("one", false), "enable start");
    assert_eq!(balancer.keep("one", true), "");
    assert_eq!(balancer.keep("two", false), "reload");
    assert!(balancer.read("").unwrap().ends_with("backend two\n"));
    assert_eq!(balancer.read(".before-muster").as_deref(), Some("global\n"));

    balancer.machine.with_story(|host, _| host.state = "failed");
    assert_eq!(balancer.keep("two", false), "");
    assert_eq!(balancer.keep("two", true), format!("start {}", Rule::BalancerProgramFailed));
}

#[test]
fn the_file_stays_if_it_serves_something_else_or_haproxy_refuses_the_new_one() {
    for (text, accepts_file, rule) in
        [("frontend shop\n", true, Rule::BalancerFileKept), ("global\n", false, Rule::BalancerProgramFailed)]
    {
        let mut balancer = Balancer::with_file(text);
        balancer.machine.with_story(|host, _| host.accepts_file = accepts_file);
        assert_eq!(balancer.keep("one", true), rule.name());
        assert_eq!((balancer.read("").as_deref(), balancer.read(".muster")), (Some(text), None));
    }
}

#[test]
fn keepalived_decides_alone_soon_after_muster_has_stopped() {
    let machine = Balancer::with_file("").machine;
    let run_dir = machine.with_story(|_, outside| outside.paths.root.join("run/muster"));
    machine.call_api(async |_| {
        for (is_for_another, seconds, holds_back) in [(true, 8, true), (false, 0, false), (true, 10, false)] {
            set_address_elsewhere(&run_dir, is_for_another);
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            assert_eq!(is_elsewhere(&run_dir), holds_back, "{is_for_another} {seconds}");
        }
    });
}

#[test]
fn after_a_fault_the_programs_are_left_alone_until_the_next_full_check() {
    let Balancer { machine, mut worker } = Balancer::with_file("global\n");
    let fault = Some(Why::new(Rule::BalancerProgramFailed, "", ""));
    for (earlier, is_full_check, remaining) in
        [(&None, false, &None), (&fault, false, &fault), (&fault, true, &None)]
    {
        lock(&worker.fault).clone_from(earlier);
        let configs = vec![(Program::Haproxy, MANAGED_HEADER.to_owned())];
        assert_eq!(machine.call_api(async |_| worker.apply_all(configs, is_full_check).await), *remaining);
    }
}

#[test]
fn a_program_is_stopped_if_it_runs_or_starts_at_boot() {
    for (state, is_enabled, is_stopped) in
        [("active", false, true), ("inactive", true, true), ("inactive", false, false)]
    {
        let machine = Balancer::with_file(MANAGED_HEADER).machine;
        machine.with_story(|host, _| (host.state, host.is_enabled) = (state, is_enabled));
        machine.call_api(async |_| stop_and_restore_config(Program::Haproxy, &Systemd).await).unwrap();
        assert_eq!(machine.effects().iter().any(|call| call.starts_with("run systemctl stop")), is_stopped);
        assert!(!machine.with_story(|_, outside| outside.has(FILE)));
    }
}
