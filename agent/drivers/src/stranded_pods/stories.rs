//! One pod has an address from an earlier range.

use muster_core::ledger::Record;
use muster_core::types::Unread;
use muster_policies::stranded_pods::StrandedPods;

use muster_daemon::engine::testing::Need::Own;
use muster_daemon::engine::testing::{
    Expected, Machine, Outside, OwnFact, Story, TICK, survives_every_fault,
};

const RUNNING: &str = "run/k3s/containerd/io.containerd.runtime.v2.task/k8s.io";

#[derive(Default)]
struct World {
    restarted: Vec<String>,
    is_incurable: bool,
}

impl Story for World {
    type Driver = super::StrandedPodDriver;
    const STEPS: &[Expected] = &[Expected::new("RestartPods", &[Own("addresses")])];
    const FACTS: &[OwnFact] = &[OwnFact {
        name: "addresses",
        make_unknown: |readings| {
            let pods = readings.features.get_mut::<StrandedPods>();
            pods.addresses.clear();
            pods.unread = Some(Unread { what: "subnet.env".into(), cause: "no answer".into() });
        },
    }];

    fn list() -> Vec<Self> {
        vec![Self::default()]
    }

    fn prepare(&mut self, outside: &mut Outside, _: &mut Record) {
        outside.write("run/flannel/subnet.env", "FLANNEL_SUBNET=10.42.4.1/24\n");
        for (address, sandbox) in [("10.42.3.2", "old"), ("10.42.4.2", "new")] {
            outside.write(format!("var/lib/cni/networks/cbr0/{address}"), sandbox);
            outside.write(format!("var/lib/cni/flannel/{sandbox}"), "");
            outside.write(format!("{RUNNING}/{sandbox}"), "");
        }
    }

    fn run_command(&mut self, outside: &mut Outside, line: &str) -> Option<String> {
        let (_, sandbox) = line.split_once("tasks kill --signal SIGKILL ")?;
        if !self.is_incurable {
            outside.remove(format!("{RUNNING}/{sandbox}"));
            self.restarted.push(sandbox.to_owned());
        }
        Some(String::new())
    }

    fn is_at_goal(&self, _: &Outside) -> bool {
        !self.restarted.is_empty()
    }

    /// A pod that can be reached is not restarted.
    fn is_safe(&self, _: &Outside) -> bool {
        self.restarted.is_empty() || self.restarted == ["old"]
    }
}

#[test]
fn the_driver_survives_every_fault() {
    survives_every_fault::<World>();
}

#[test]
fn a_restart_that_does_not_help_is_repeated_after_two_minutes_and_then_reported() {
    let mut machine = Machine::new(World { is_incurable: true, ..World::default() });
    let mut seconds = 0;
    machine.run_until("it is reported", |machine| {
        seconds += TICK.as_secs();
        machine.shows("a restart has not helped")
    });
    assert!((120..150).contains(&seconds), "{seconds}");
}
