//! The steps for the floating address.

use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressStep {
    /// Take part in the election of its holder, or release it.
    Hold {
        may: bool,
    },
    /// Leave a duty to the init system, for the time after Muster has ended.
    ArrangeFallback(Duty),
    RemoveFallback(Duty),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    KeepAddress,
    /// Some balancers take no connection when all their checks fail.
    AnswerChecks,
}

impl Duty {
    pub const ALL: [Self; 2] = [Self::KeepAddress, Self::AnswerChecks];
}

impl Step for AddressStep {
    fn declare(&self) -> Declaration {
        let guard = match self {
            Self::Hold { may: false } | Self::ArrangeFallback(_) | Self::RemoveFallback(_) => Guard::None,
            Self::Hold { may: true } => Guard::Managed,
        };
        Declaration {
            admission: None,
            guard,
            log: None,
            failure: Rule::FloatingAddressFailed,
            retry: Retry::NextTick,
            writes: &[],
        }
    }

    fn is_same_work(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::ArrangeFallback(duty) | Self::RemoveFallback(duty),
                Self::ArrangeFallback(other) | Self::RemoveFallback(other),
            ) => duty == other,
            _ => self == other,
        }
    }
}
