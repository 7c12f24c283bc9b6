//! A drill is a deliberate outage: k3s or the floating address is held off for a while. `muster drill` requests it
//! with a file (a `Hold`), and Muster's service carries it out, so that it ends even if the command is killed.

use muster_core::config::Settings;
use muster_core::decide::heal::{DrillRequest, DrillTarget};
use muster_core::k3s::K3sRole;
use muster_core::types::{Instant, chain};
use muster_sys::edge::systemd::Init;
use muster_sys::edge::{clock, fs};

use crate::engine::requests;

pub(super) fn read(settings: &Settings, now: Instant) -> Option<DrillRequest> {
    let text = fs::known_text(&requests::path::<DrillRequest>(&settings.run_dir));
    DrillRequest::read(&text, now, settings.healing.grace)
}

pub(super) fn delete_if_finished(settings: &Settings) {
    let file = fs::known_there(&requests::path::<DrillRequest>(&settings.run_dir));
    if !file.is_absent() && read(settings, clock::now()).is_none() {
        tracing::info!("the drill is over");
        requests::delete_finished::<DrillRequest>(&settings.run_dir);
    }
}

/// Ends a drill before the agent exits, because nothing else would start k3s again.
pub(super) async fn end(settings: &Settings, init: &dyn Init) {
    let Some(hold) = read(settings, clock::now()) else { return };
    requests::delete_finished::<DrillRequest>(&settings.run_dir);
    if hold.off != DrillTarget::Address
        && let Err(error) = init.start(K3sRole::Server.service()).await
    {
        tracing::warn!(error = %chain(&error), "k3s was not started after a drill");
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::engine::RealWorld;
    use crate::engine::testing::{Idle, Machine};

    const MINUTE: Duration = Duration::from_secs(60);

    fn order(real: &RealWorld, off: DrillTarget) {
        let hold = DrillRequest::begin(off, clock::now(), MINUTE);
        requests::submit_for_this_boot(&real.settings.run_dir, &hold).unwrap();
    }

    #[test]
    fn the_request_of_a_drill_goes_when_it_is_over() {
        Machine::new(Idle(|_, _| None)).call_engine(async |real, _| {
            let run_dir = &real.settings.run_dir;
            order(real, DrillTarget::K3s);
            for lasts in [true, false] {
                delete_if_finished(&real.settings);
                assert_eq!(read(&real.settings, clock::now()).is_some(), lasts);
                assert_eq!(requests::path::<DrillRequest>(run_dir).exists(), lasts);
                tokio::time::sleep(2 * MINUTE).await;
            }
        });
    }

    #[test]
    fn a_muster_that_ends_starts_k3s_only_if_a_drill_has_stopped_it() {
        for (off, starts) in
            [(None, false), (Some(DrillTarget::Address), false), (Some(DrillTarget::K3s), true)]
        {
            let machine = Machine::new(Idle(|_, _| None));
            machine.call_engine(async |real, _| {
                if let Some(off) = off {
                    order(real, off);
                }
                end(&real.settings, real.k3s.init.as_ref()).await;
                assert_eq!(read(&real.settings, clock::now()), None);
            });
            assert_eq!(machine.effects().iter().any(|call| call.starts_with("run systemctl start")), starts);
        }
    }
}
