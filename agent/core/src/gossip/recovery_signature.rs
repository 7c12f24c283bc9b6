//! The signature on a decision to recover from a lost quorum. The survivor, the server whose data is kept, signs
//! the decision. The signature stays valid whichever machine passes it on, even after the survivor is gone.

use ring::signature::Ed25519KeyPair;

use super::signed::{Signer, verify_signed};
use crate::identity::NodeKey;
use crate::types::Recovery;

/// Signed with the text. No gossip entry has this name, so a signed claim cannot pass for a decision.
const CONTEXT: &str = "recovery";

/// Signs this node's own decision if it has no signature yet, because it is new or an older Muster did not
/// sign it.
pub fn sign(recovery: &mut Recovery, cluster: &str, key: &NodeKey) {
    if recovery.survivor != *key.id() || !recovery.signature.is_empty() {
        return;
    }
    // The bytes were a valid key when the ledger was opened.
    let Ok(pair) = Ed25519KeyPair::from_pkcs8(key.pkcs8()) else { return };
    sign_with(recovery, cluster, &Signer::new(pair));
}

/// Signs a decision with this key, whichever survivor it names.
pub fn sign_with(recovery: &mut Recovery, cluster: &str, signer: &Signer) {
    let text = recovery.statement();
    let mut value = signer.sign(cluster, CONTEXT, &text);
    // `value` is `<public key>.<signature>.<text>`. Drop `.<text>`, which `is_signed` rebuilds from the decision.
    value.truncate(value.len() - text.len() - 1);
    recovery.signature = value;
}

/// Whether the survivor itself signed this exact decision for this cluster.
pub fn is_signed(recovery: &Recovery, cluster: &str) -> bool {
    if recovery.signature.is_empty() {
        return false;
    }
    let value = format!("{}.{}", recovery.signature, recovery.statement());
    verify_signed(cluster, CONTEXT, &value).is_ok_and(|(owner, _)| owner == recovery.survivor)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ClusterId;

    fn decision(key: &NodeKey) -> Recovery {
        Recovery {
            number: 1,
            cluster: ClusterId::from_digest(&[7; 32]),
            survivor: key.id().clone(),
            name: "node1".into(),
            reason: "rack flooded".into(),
            keeps: false,
            restores: None,
            signature: String::new(),
        }
    }

    #[test]
    fn only_the_survivor_signs_and_every_change_is_noticed() {
        let (key, thief) = (NodeKey::for_tests(), NodeKey::for_tests());
        let mut signed = decision(&key);
        assert!(!is_signed(&signed, "lab"));
        sign(&mut signed, "lab", &thief);
        assert_eq!(signed, decision(&key), "somebody else's decision is not signed");
        sign(&mut signed, "lab", &key);
        assert!(is_signed(&signed, "lab") && !is_signed(&signed, "prod"));
        let changes: [fn(&mut Recovery); 5] = [
            |one| one.number = 2,
            |one| one.cluster = ClusterId::from_digest(&[8; 32]),
            |one| one.name = "node2".into(),
            |one| one.reason.push('!'),
            |one| one.keeps = true,
        ];
        for change in changes {
            let mut changed = signed.clone();
            change(&mut changed);
            assert!(!is_signed(&changed, "lab"), "{changed:?}");
        }
        // An attacker signs with its own key, and names the server whose data it wants discarded.
        let mut forged = decision(&key);
        let pair = Ed25519KeyPair::from_pkcs8(thief.pkcs8()).unwrap();
        sign_with(&mut forged, "lab", &Signer::new(pair));
        assert!(!is_signed(&forged, "lab"));
    }

    /// Signatures are kept forever, so a change of the signed text or key would invalidate old decisions.
    #[test]
    fn the_signed_text_is_part_of_the_format() {
        let pair = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).unwrap();
        let signer = Signer::new(pair);
        let mut one = Recovery { survivor: signer.node_id().clone(), ..decision(&NodeKey::for_tests()) };
        assert_eq!(
            one.statement(),
            format!("1 {} {} resets 5 node1 rack flooded", one.cluster, one.survivor)
        );
        sign_with(&mut one, "lab", &signer);
        assert_eq!(one.signature.len(), 43 + 1 + 86);
        assert!(is_signed(&one, "lab"));
    }
}
