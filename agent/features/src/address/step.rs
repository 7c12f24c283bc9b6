//! The steps for the floating address.

use std::time::Duration;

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
    /// Stop a balancer's program, and give it the file that it had before Muster.
    GiveBack(Program),
}

/// A program that a balancer may run with a file of Muster's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    /// It comes first, so that the address leaves before its proxy stops.
    Keepalived,
    Haproxy,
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
        let guard = if *self == (Self::Hold { may: true }) { Guard::Managed } else { Guard::None };
        let (failure, retry) = match self {
            Self::GiveBack(_) => (Rule::BalancerProgramFailed, Retry::After(Duration::from_secs(10))),
            Self::Hold { .. } | Self::ArrangeFallback(_) | Self::RemoveFallback(_) => {
                (Rule::FloatingAddressFailed, Retry::NextTick)
            }
        };
        Declaration { admission: None, guard, log: None, failure, retry, writes: &[] }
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
