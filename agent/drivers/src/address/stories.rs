//! A server enters the election and arranges for its absence. One that has become an agent leaves it.
//! The election itself needs a network interface, so only the lab runs it.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_core::config::Settings;
use muster_core::decide::{Observed, Readings, UnitSeen};
use muster_core::founding::testing::certificate;
use muster_core::gossip::{Claim, Role};
use muster_core::ledger::{Data, Record};
use muster_core::types::Known;
use muster_policies::address::Address;

use muster_daemon::balance::config::MANAGED_HEADER;
use muster_daemon::engine::testing::{Expected, Outside, OwnFact, Story, survives_every_fault};

const DROP_INS: [&str; 2] = [
    "run/systemd/system/muster.service.d/keep-address.conf",
    "etc/systemd/system/muster.service.d/answer-checks.conf",
];

#[derive(Default)]
struct World {
    /// It does so once it has taken part.
    becomes_agent: bool,
    is_agent: bool,
    takes_part: bool,
    has_entered_as_agent: bool,
    /// The drop-ins that systemd has read.
    loaded: [bool; 2],
}

impl Story for World {
    type Driver = super::AddressDriver;
    const STEPS: &[Expected] = &[
        Expected::new("ArrangeFallback", &[]).also_in_pause(),
        Expected::new("RemoveFallback", &[]).also_in_pause(),
        Expected::new("may: true", &[]).also_in_pause(),
        Expected::new("may: false", &[]).also_in_pause(),
    ];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "web ports",
        make_unknown: |readings| readings.features.get_mut::<Address>().traffic.is_web_open = None,
    }];

    fn list() -> Vec<Self> {
        vec![Self::default(), Self { becomes_agent: true, ..Self::default() }]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.has_balancer = !self.becomes_agent;
        if self.becomes_agent {
            outside.write(DROP_INS[1], "from an earlier run");
        }
    }

    fn configure(&mut self, _: &Outside, settings: &mut Settings) {
        settings.floating_address = Some([10, 0, 0, 100].into());
    }

    fn edit_readings(&mut self, _: &Outside, readings: &mut Readings) {
        if self.is_agent {
            Arc::make_mut(&mut readings.record).data = Data::member(Role::Agent, &certificate(2));
            readings.k3s.agent_unit = Known::Yes(UnitSeen::Active);
        }
    }

    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String> {
        let on_disk = DROP_INS.map(|file| outside.has(file));
        match line {
            "systemctl daemon-reload" => {
                self.loaded = on_disk;
                Some(String::new())
            }
            "systemctl show --property=NeedDaemonReload muster.service" => {
                Some(format!("NeedDaemonReload={}\n", if self.loaded == on_disk { "no" } else { "yes" }))
            }
            _ => None,
        }
    }

    fn pass_time(&mut self, _: &mut Outside, _: &Claim, seen: &Observed) {
        let takes_part = seen.features.get::<Address>().unwrap().floating.unwrap().takes_part;
        self.has_entered_as_agent |= self.is_agent && takes_part && !self.takes_part;
        self.takes_part = takes_part;
        self.is_agent |= self.becomes_agent && takes_part && self.loaded[0];
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        if self.becomes_agent {
            self.is_agent && !self.takes_part && !outside.has(DROP_INS[0])
        } else {
            self.takes_part && self.loaded == [true; 2]
        }
    }

    fn is_safe(&self, outside: &Outside) -> bool {
        let is_removed_early = self.becomes_agent && !outside.has(DROP_INS[1]);
        !self.has_entered_as_agent && !is_removed_early
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

const HAPROXY_FILE: &str = "etc/haproxy/haproxy.cfg";
const KEEPALIVED_FILE: &str = "etc/keepalived/keepalived.conf";
const OWNERS_TEXT: &str = "the package's example";

/// A server that was a balancer with HAProxy and Keepalived.
struct FormerBalancer {
    running: BTreeSet<String>,
    enabled: BTreeSet<String>,
}

impl Story for FormerBalancer {
    type Driver = super::AddressDriver;
    const STEPS: &[Expected] = &[Expected::new("GiveBack", &[]).also_in_pause()];

    fn list() -> Vec<Self> {
        let both = BTreeSet::from(["haproxy.service", "keepalived.service"].map(str::to_owned));
        vec![Self { running: both.clone(), enabled: both }]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write(HAPROXY_FILE, MANAGED_HEADER);
        outside.write(format!("{HAPROXY_FILE}.before-muster"), OWNERS_TEXT);
        outside.write(KEEPALIVED_FILE, MANAGED_HEADER);
    }

    fn run_command(&mut self, _: &mut Outside, line: &str) -> Option<String> {
        let (verb, unit) = line.strip_prefix("systemctl ")?.rsplit_once(' ')?;
        match verb {
            "stop" => self.running.retain(|other| other != unit),
            "disable" => self.enabled.retain(|other| other != unit),
            _ => return None,
        }
        Some(String::new())
    }

    fn is_at_goal(&self, outside: &Outside) -> bool {
        outside.read(HAPROXY_FILE).as_deref() == Some(OWNERS_TEXT) && !outside.has(KEEPALIVED_FILE)
    }

    /// Muster's file is the only mark of a program that it has started.
    fn is_safe(&self, outside: &Outside) -> bool {
        [("haproxy.service", HAPROXY_FILE), ("keepalived.service", KEEPALIVED_FILE)].iter().all(
            |(unit, file)| {
                let is_off = !self.running.contains(*unit) && !self.enabled.contains(*unit);
                is_off || outside.read(file).as_deref() == Some(MANAGED_HEADER)
            },
        )
    }
}

#[test]
fn a_former_balancers_programs_are_given_back_after_every_fault() {
    survives_every_fault::<FormerBalancer>();
}
