//! The engine passes each call on to every driver.

use std::cell::RefCell;

use muster_core::feature::View;

use super::*;
use crate::engine::listen::route;
use crate::engine::testing::{Bystander, with_engine};

thread_local! {
    static CALLS: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

struct Recorder {
    is_outdated: bool,
}

impl Driver for Recorder {
    type Feature = Bystander;

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self { is_outdated: false }
    }

    async fn read(&mut self, _: Tick<'_>, _: &Context<'_>) -> Bystander {
        Bystander
    }

    async fn perform(
        &mut self,
        _: Admitted<<Bystander as Feature>::Step>,
        _: View<'_, Bystander>,
        _: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        Ok(Outcome::Done)
    }

    fn route(&self, _: &Context<'_>) -> Option<Route> {
        Some(route(|_| None))
    }

    fn is_outdated(&self) -> bool {
        self.is_outdated
    }

    async fn prepare_for_k3s_stop(&self) {
        CALLS.with_borrow_mut(|calls| calls.push("prepare"));
    }

    async fn shut_down(&mut self, is_rebooting: bool) {
        CALLS.with_borrow_mut(|calls| calls.push(if is_rebooting { "reboot" } else { "exit" }));
    }
}

fn build_drivers(outdated: [bool; 2]) -> Drivers {
    let running = outdated.map(|is_outdated| Box::new(Recorder { is_outdated }) as Box<dyn AnyDriver>);
    Drivers { running: running.into(), ..Drivers::default() }
}

#[test]
fn every_driver_prepares_for_a_stop_of_k3s_and_learns_of_a_reboot_when_muster_ends() {
    for (reboots, end) in [(false, "exit"), (true, "reboot")] {
        with_engine(async |real, _| {
            let drivers = build_drivers([false; 2]);
            assert_eq!(drivers.list_routes(&real.context()).len(), 2);
            drivers.prepare_for_k3s_stop().await;
            assert_eq!(CALLS.take(), ["prepare"; 2]);

            let other_drivers = &OtherDrivers { before: &drivers.running[..1], after: &[] };
            real.set_unit("inactive");
            let mut controls = Controls { context: real.context(), other_drivers, job: None };
            assert_eq!(controls.stop_server().await, Outcome::Done);
            if reboots {
                controls.note_reboot();
            }
            let is_rebooting = controls.listener().is_rebooting();
            drivers.shut_down(is_rebooting).await;
            assert_eq!(CALLS.take(), ["prepare", end, end]);
        });
    }
}

#[test]
fn one_outdated_driver_restarts_muster() {
    with_engine(async |real, seen| {
        real.edit_record(|record| record.certificate.clone_from(&seen.record.certificate));
        for is_outdated in [false, true] {
            real.drivers = build_drivers([false, is_outdated]);
            assert_eq!(muster_core::control_loop::World::is_outdated(real), is_outdated);
            assert_eq!(real.restarts_in_place(), is_outdated);
        }
    });
}
