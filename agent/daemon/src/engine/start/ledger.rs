//! Opens the ledger, and explains why it cannot be opened.

use muster_core::config::Settings;
use muster_core::decide::standstill::{ledger_damaged, ledger_unwritable};
use muster_core::gossip::Signer;
use muster_core::types::{Rule, Why, chain};
use muster_k3s::passwords::PasswordHistory;
use muster_sys::ledger::{Ledger, LedgerError};
use ring::signature::Ed25519KeyPair;

use crate::engine::host::duplicates::fingerprint;

fn describe_ledger_error(error: &LedgerError) -> Why {
    let cause = chain(error);
    match error {
        LedgerError::Damaged { newer: true, .. } => Why::new(
            Rule::LedgerNewer,
            cause,
            "put the newer binary back: it reads this file. Leave the state directory where it \
             is, because it records this machine's cluster. k3s keeps running",
        ),
        LedgerError::Damaged { .. } => ledger_damaged(cause),
        LedgerError::Held { .. } => Why::new(
            Rule::AlreadyRunning,
            cause,
            "if you started one by hand, stop that one, and not the service",
        ),
        LedgerError::Io(_) | LedgerError::Key(_) => ledger_unwritable(cause),
    }
}

pub(super) fn open_ledger(settings: &Settings) -> Result<Ledger, Why> {
    let mut ledger = Ledger::open(&settings.state_dir, &settings.cluster, &fingerprint())
        .map_err(|error| describe_ledger_error(&error))?;
    if let Some(part) = ledger.cloned_from {
        tracing::warn!(
            differs = part,
            "the ledger was another machine's: put aside, and a new identity was made"
        );
    }
    // Starting gossip saves this flag, which locks older versions of Muster out before k3s's files change.
    ledger.has_new_passwords = PasswordHistory::of(settings).was_rotated();
    Ok(ledger)
}

pub(super) fn signer(ledger: &Ledger) -> Result<Signer, Why> {
    let damaged = |_| ledger_damaged("the node key in the ledger is damaged");
    Ed25519KeyPair::from_pkcs8(ledger.key().pkcs8()).map(Signer::new).map_err(damaged)
}

#[cfg(test)]
mod tests {
    use muster_core::identity::{GroupToken, successor};
    use muster_sys::edge::fs;

    use super::*;
    use crate::engine::testing::with_engine;

    #[test]
    fn only_a_token_with_new_passwords_raises_the_version_of_the_ledger() {
        let state = tempfile::tempdir().unwrap();
        let mut settings = muster_core::config::testing::settings(&[]);
        settings.state_dir = state.path().to_owned();
        let first = settings.token.cluster().unwrap().clone();
        let with_passwords = successor::next_with_passwords(&first, [7; 32]).unwrap();
        for (token, version) in [
            (successor::next(&first, [7; 32]).unwrap(), 1),
            (successor::next(&with_passwords, [8; 32]).unwrap(), 2),
            (with_passwords, 2),
        ] {
            settings.token = GroupToken::Cluster(token);
            open_ledger(&settings).unwrap().next_generation().unwrap();
            let text = fs::read_text(&state.path().join("ledger.json")).unwrap().unwrap();
            assert!(text.contains(&format!(r#"{{\"version\":{version},"#)), "not version {version}");
        }
    }

    #[test]
    fn a_second_muster_on_the_same_ledger_is_told_so() {
        with_engine(async |real, _| {
            assert_eq!(open_ledger(&real.settings).err().unwrap().rule, Rule::AlreadyRunning);
        });
    }
}
