//! The checks that a command makes on the status before it gives its order.

pub mod machines;
pub mod own;
pub mod removal;

use crate::decide::admission::Operation;
use crate::status::Status;
use crate::types::version::{explain_too_old, is_supported};
use crate::types::{Rule, Why};

/// Fails if the Muster service lists `operation` in its status as one that it would refuse now.
pub fn admit_by_status(operation: Operation, status: &Status) -> Result<(), Why> {
    require_supported(status)?;
    let Some(refusals) = status.against.as_ref().and_then(|against| against.refusals.as_ref()) else {
        let detail = "Muster could not start on this machine, so it cannot check the request";
        return Err(Why::new(Rule::RemedyFailed, detail, "see muster why"));
    };
    refusals.get(operation.name()).cloned().map_or(Ok(()), Err)
}

/// A command gives no order to a service that is too old for it.
fn require_supported(status: &Status) -> Result<(), Why> {
    if is_supported(Some(&status.version)) {
        Ok(())
    } else {
        Err(explain_too_old("the running Muster service"))
    }
}
