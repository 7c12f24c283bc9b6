//! The rows, guards and hazards of the real features. The core's tests show with a stand-in what each one does.

use Operation::{AddPasswords, Heal, Repair, RotateKey, UpgradeMuster};
use muster_core::decide::Observed;
use muster_core::decide::admission::{Operation, hazard};
use muster_core::decide::heal::GoneProof;
use muster_core::feature::{Feature, Guard, Step};
use muster_core::gossip::Role;
use muster_core::types::{Hazard, Instant, KeyState, KeyStep, Known, MusterStage};

use crate::add_on_placement::{PlacementStep, PodVersion};
use crate::add_ons::{AddOn, AddOnStep};
use crate::address::AddressStep;
use crate::backups::{BackupStep, FinalStep};
use crate::etcd_space::SpaceStep;
use crate::k3s_upgrade::K3sUpgrade;
use crate::k3s_upgrade::tests::upgrading;
use crate::local_volumes::VolumeStep;
use crate::muster_upgrade::MusterStep;
use crate::muster_upgrade::tests::muster;
use crate::passwords::PasswordStep;
use crate::pruning::{Prune, PruneStep};
use crate::reboots::Reboot;
use crate::secrets_key::{KeysSeen, KeysStep, SecretsKey};
use crate::stranded_pods::RestartPods;
use crate::testing::{facts_of, in_its_turn, peer, view_of};

#[track_caller]
fn expect(step: impl Step, admission: Option<Operation>, guard: Guard) {
    let declared = step.declare();
    assert_eq!((declared.admission, declared.guard), (admission, guard), "{step:?}");
}

/// A feature's own rule asks the same questions, so no plan shows that one of these is missing.
#[test]
fn each_step_that_can_do_harm_names_its_row_and_its_guard() {
    for role in [Role::Server, Role::Agent] {
        expect(Reboot { role }, Some(Operation::Reboot), Guard::MayGoDown(role));
    }
    expect(MusterStep::Try, Some(UpgradeMuster), Guard::Managed);
    expect(KeysStep::Change(KeyStep::Prepare), Some(RotateKey), Guard::ServerWithQuorum);
    expect(PasswordStep::AddPassword, Some(AddPasswords), Guard::Managed);
    expect(SpaceStep::Defragment, Some(Repair), Guard::Server);
    expect(RestartPods, Some(Repair), Guard::Member);
    expect(AddOnStep::AddSecondPod(AddOn::CoreDns), Some(Heal), Guard::Healer);
    expect(PlacementStep::StopJob(PodVersion::default()), Some(Heal), Guard::Healer);
    expect(AddressStep::Hold { may: true }, None, Guard::Managed);
    expect(AddressStep::Hold { may: false }, None, Guard::None);
    expect(BackupStep::Final(FinalStep::StopK3s), None, Guard::OnlyVoter);
    expect(BackupStep::Final(FinalStep::StoreDatabase), None, Guard::ServerDown);
    expect(VolumeStep::RecordClaims { node: "node2".into(), claims: None }, None, Guard::Server);

    let by = GoneProof::of_deleted_node();
    expect(
        VolumeStep::ReplaceClaim { claim: "a/b".into(), volume: "c".into(), by },
        Some(Heal),
        Guard::Healer,
    );
    let branch = in_its_turn().record.branch().unwrap();
    let data = Prune { branch: branch.clone(), paths: Vec::new() };
    expect(PruneStep::DeleteData(data), Some(Heal), Guard::MemberOf(branch));
    expect(PruneStep::DeletePrograms, None, Guard::Managed);
}

#[test]
fn a_restart_for_a_release_or_a_key_names_its_own_row() {
    let mut seen = upgrading();
    let key = facts_of::<SecretsKey>(&mut seen);
    key.keys.on_disk = Some(KeyState("start-a".into()));
    key.since.keys_behind = Some(Instant::ZERO);

    let release = K3sUpgrade::find_due(view_of(&seen), Role::Server).unwrap();
    assert_eq!((release.operation, release.act), (Operation::UpgradeK3s, None));
    let key = SecretsKey::find_due(view_of(&seen), Role::Server).unwrap();
    assert_eq!((key.operation, key.act), (Operation::LoadKey, None));
}

#[test]
fn each_hazard_of_a_feature_follows_from_its_facts_alone() {
    type Change = fn(&mut Observed);
    let causes: [(Hazard, Change); 2] = [
        (Hazard::KeysDiffer, |seen| {
            let key = facts_of::<SecretsKey>(seen);
            key.keys = KeysSeen {
                on_disk: Some(KeyState("start-a".into())),
                count: Known::Yes(1),
                ..KeysSeen::default()
            };
            key.since.keys_differ = Some(Instant::ZERO);
        }),
        (Hazard::Unhealthy, |seen| {
            peer(seen, 3).restart.muster = Some(Box::new(muster(seen, MusterStage::Trial)))
        }),
    ];
    for (caused, change) in causes {
        let mut seen = in_its_turn();
        change(&mut seen);
        for (asked, _) in causes {
            let expected = if asked == caused { Known::Yes(()) } else { Known::Absent };
            assert_eq!(hazard(&seen, asked).map(drop), expected, "{asked:?} with {caused:?}");
        }
    }
}
