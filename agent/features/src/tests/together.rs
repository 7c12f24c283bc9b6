//! Features that wait for each other.

use muster_core::types::MusterStage;

use crate::k3s_upgrade::tests::{upgrades, upgrading};
use crate::muster_upgrade::tests::muster;
use crate::muster_upgrade::{MusterStep, MusterUpgrade};
use crate::testing::{facts_of, happens_unless, heal_of, in_its_turn, peer, step_of};

#[test]
fn k3s_and_muster_are_never_on_trial_together() {
    happens_unless(
        &upgrading(),
        upgrades,
        &[
            ("Muster is on trial here", |seen| {
                facts_of::<MusterUpgrade>(seen).progress = Some(muster(seen, MusterStage::Trial))
            }),
            ("it is on another server", |seen| {
                peer(seen, 3).restart.muster = Some(Box::new(muster(seen, MusterStage::Trial)))
            }),
        ],
    );
    let mut seen = in_its_turn();
    let ready = muster(&seen, MusterStage::Ready);
    [2, 3]
        .into_iter()
        .for_each(|number| peer(&mut seen, number).restart.muster = Some(Box::new(ready.clone())));
    facts_of::<MusterUpgrade>(&mut seen).progress = Some(ready);
    happens_unless(
        &seen,
        |act| step_of(act) == Some(MusterStep::Try),
        &[
            ("k3s has just restarted", |seen| heal_of(seen).restart.restarted = Some(seen.now)),
            ("its release is on trial", |seen| heal_of(seen).since.tried = Some(seen.now)),
        ],
    );
}
