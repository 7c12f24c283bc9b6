//! Commands on a machine whose k3s belongs to another installer. In this first stage of adopting a cluster, Muster
//! only watches k3s and backs it up.

use std::time::Duration;

use anyhow::anyhow;
use muster_client::cli::context::Invocation;
use muster_client::cli::order::{Follow, follow_order};
use muster_core::decide::admission;
use muster_core::decide::adoption::AdoptRequest;
use muster_core::k3s::K3sRole;
use muster_core::order::{OrderId, OrderKind, Receipt, Step, find_parked_blocker};
use muster_core::types::{Known, Phase};
use muster_k3s::Paths;
use muster_sys::edge::fs;
use muster_sys::ledger;

use crate::local_k3s::LocalK3s;
use muster_daemon::adopt::{service, sqlite};
use muster_daemon::engine::requests;

/// How long k3s must stay ready after it has migrated from SQLite to etcd, because it may flap at first.
const SETTLE_PERIOD: Duration = Duration::from_secs(5);

/// Whether Muster watches this machine's k3s, or was asked to. The systemd drop-in that installs the gate shows
/// this even if the ledger is damaged.
pub(super) fn detect_watching(paths: &Paths) -> Known<()> {
    let is_asked = matches!(requests::read(&paths.state_dir), Known::Yes(AdoptRequest::Watch { .. }));
    let in_ledger = matches!(ledger::peek(&paths.state_dir), Ok(Some(record)) if record.pending_adoption_step().is_some());
    let migrates_to_etcd = false; // It does not affect the path.
    let has_gate = |role| fs::known_there(&service::gate_drop_in(paths, role, migrates_to_etcd).path);
    if is_asked || in_ledger {
        Known::Yes(())
    } else {
        fs::any_there([K3sRole::Server, K3sRole::Agent].map(has_gate))
    }
}

pub(super) fn is_watched(ctx: &Invocation) -> bool {
    let (paths, _) = ctx.local_k3s();
    detect_watching(&paths).assume_absent("the answer only selects which progress is displayed").is_some()
}

/// Fails on a watched machine. It guards the commands that need a k3s that Muster manages.
pub(super) fn refuse_if_watched(ctx: &Invocation) -> anyhow::Result<()> {
    let (paths, _) = ctx.local_k3s();
    let admitted = admission::admit_command(&detect_watching(&paths));
    admitted.map_err(|refusal| anyhow!("nothing was changed: {refusal}"))
}

/// Shows the progress until Muster watches a k3s that serves. A cluster in SQLite is first migrated to etcd.
pub(super) fn follow_until_watched(ctx: &Invocation) -> anyhow::Result<u8> {
    let (paths, _) = ctx.local_k3s();
    let has_file = |name| fs::known_there(&sqlite::directory(&paths).join(name));
    let sqlite_files = fs::any_there(["state.db", sqlite::COPY_DIRECTORY].map(has_file));
    let may_migrate = sqlite_files.assume_absent("at worst, the command ends a little early").is_some();
    let settle_time = if may_migrate { SETTLE_PERIOD } else { Duration::ZERO };

    let follow = Follow { settle_time, prints_receipt: false, ..Follow::default() };
    let answer = follow_order(ctx, follow, &mut |status| {
        let serves = status.phase == Phase::Serving;
        let copied =
            sqlite::percent_copied(&paths).map(|percent| format!(": {percent} %")).unwrap_or_default();
        let note = match status.why.first() {
            Some(why) if !serves => format!("{}{copied}", why.detail),
            _ => String::new(),
        };
        let steps = vec![Step::new(serves, "Join the running cluster", note)];
        let id = OrderId::new(OrderKind::Join, &status.node.name);
        Receipt::from_steps(id, steps, find_parked_blocker(status))
    })?;

    if answer.is_done() {
        paragraph!(
            "Muster watches k3s on {}, and backs the cluster up. Next, on a server:\n  \
             muster invite | ssh root@ADDRESS sh    for each other machine\n  \
             muster adopt --take-over               for healing and upgrades",
            ctx.status()?.node.name
        );
    }
    Ok(answer.code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_ledger_does_not_hide_that_k3s_is_watched() {
        let root = tempfile::tempdir().unwrap();
        let paths = Paths::under(root.path());
        let put = |path: &std::path::Path| {
            fs::create_directory(fs::directory_of(path), 0o755).unwrap();
            fs::write_atomic(path, b"{", 0o600).unwrap();
        };
        put(&paths.state_dir.join("ledger.json"));
        assert!(detect_watching(&paths).is_absent(), "a reset must repair any other machine");
        put(&service::gate_drop_in(&paths, K3sRole::Agent, false).path);
        assert_eq!(detect_watching(&paths), Known::Yes(()));
    }
}
