//! The refusal in a claim, for versions that know no receipts.

use super::{OrderKind, Receipt};
use crate::gossip::RefusalClaim;
use crate::types::brief;

/// The refusal that older commands read in place of these receipts of the machine `own`.
pub fn write_refusal(own: &str, receipts: &[Receipt]) -> Option<Box<RefusalClaim>> {
    receipts.iter().find_map(|receipt| {
        let blocker = receipt.state.blocker().filter(|blocker| blocker.needs_person)?;
        let about = if receipt.id.kind == OrderKind::Leave { own } else { &receipt.id.key };
        Some(Box::new(RefusalClaim {
            rule: blocker.rule.clone(),
            about: about.to_owned(),
            detail: brief(&blocker.detail),
        }))
    })
}
