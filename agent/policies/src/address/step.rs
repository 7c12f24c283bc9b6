//! The actions that Muster can take for the floating address, and how each is guarded and retried.

use std::time::Duration;

use muster_core::feature::{Declaration, Guard, Retry, Step};
use muster_core::types::Rule;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressStep {
    /// Take part in the election of the address's holder if `may` is true. Otherwise release the address.
    Hold {
        may: bool,
    },
    /// Have the init system take over a duty whenever Muster is not running.
    ArrangeFallback(Duty),
    RemoveFallback(Duty),
    /// Stop a program on a load balancer machine, and restore the configuration file that it had before Muster.
    GiveBack(Program),
}

/// A program that a load balancer machine may run with a configuration file written by Muster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Program {
    /// Sorts first, so that the address moves away before HAProxy stops.
    Keepalived,
    Haproxy,
}

/// A job of Muster's that must go on while Muster is not running.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Duty {
    KeepAddress,
    /// Answer a load balancer's health checks, because some balancers forward nothing when all checks fail.
    AnswerChecks,
}

impl Duty {
    pub const ALL: [Self; 2] = [Self::KeepAddress, Self::AnswerChecks];
}

impl Step for AddressStep {
    fn declare(&self) -> Declaration {
        // Taking the address requires that Muster manages this machine's k3s. The other steps may always run.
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
