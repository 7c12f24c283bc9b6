//! The fuzz target for the ledger: see `crate::fuzz`.

use super::*;
use crate::fuzz::checks::{check_line, check_quotes_nothing};

/// The first byte selects whether the rest is the whole file, or the inner text, which then gets a correct
/// checksum.
fn ledger_text(data: &[u8]) -> Option<String> {
    let (kind, text) = data.split_first()?;
    let text = std::str::from_utf8(text).ok()?.to_owned();
    if kind % 2 == 0 {
        return Some(text);
    }
    serde_json::to_string(&Outer { sha256: digest(&text), ledger: text }).ok()
}

pub fn ledger(data: &[u8]) {
    let Some(text) = ledger_text(data) else { return };
    let path = Path::new("ledger.json");
    let inner = match verify_inner_text(path, &text).and_then(|content| parse(path, &content)) {
        Ok(inner) => inner,
        Err(error) => {
            let said = error.to_string();
            check_line(&said, 300);
            return check_quotes_nothing(&said, &text);
        }
    };
    let outer: Outer = serde_json::from_str(&text).expect("it was read a moment ago");
    assert_eq!(outer.sha256, digest(&outer.ledger), "a ledger without its checksum");
    let ledger = serde_json::to_string(&inner).expect("a ledger has a text");
    let again = parse(path, &ledger).expect("what was written can be read");
    let unknown = find_unknown_fields(&outer.ledger, &inner);
    let mut kept = serde_json::to_value(&inner).expect("a ledger has a value");
    unknown.restore(&mut kept);
    let twice = parse(path, &kept.to_string()).expect("what is unknown hides nothing that is known");
    assert_eq!((&twice.record, &twice.key), (&inner.record, &inner.key));
    assert_eq!((&again.record, &again.key), (&inner.record, &inner.key));
    assert_eq!(again.fingerprint, inner.fingerprint);
    match STANDARD.decode(&inner.key).map(|bytes| NodeKey::from_pkcs8(&bytes)) {
        Ok(Ok(key)) => assert_eq!(format!("{key:?}"), format!("NodeKey({})", key.id().short())),
        Ok(Err(error)) => check_quotes_nothing(&error.to_string(), &inner.key),
        Err(_) => {}
    }
    let mut record = inner.record;
    record.open_next_era(muster_core::founding::Annulment {
        era: record.era,
        cluster_id: None,
        by: muster_core::types::NodeId::from_digest(&[1; 32]),
        reason: String::new(),
        restore: None,
    });
    assert!(record.certificate.is_none() && record.proposal.is_none());
}
