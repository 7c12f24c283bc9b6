//! The checks that a command makes on the status before it gives its order.

pub mod machines;
pub mod own;
pub mod removal;

use super::older;
use crate::decide::admission::Operation;
use crate::status::Status;
use crate::types::Why;

/// Admits a request by the refusals that the agent lists in its status.
pub fn admit_by_status(operation: Operation, status: &Status) -> Result<(), Why> {
    match status.against.as_ref().and_then(|against| against.refusals.as_ref()) {
        Some(refusals) => refusals.get(operation.name()).cloned().map_or(Ok(()), Err),
        None => older::admit_request(operation, status),
    }
}
