//! Hazards: the states of the cluster in which some operations must wait or are refused. The admission table
//! (`decide/admission`) says which hazard blocks which operation, and the answer to an order names the hazard.

use serde::{Deserialize, Serialize};

/// Defines an enum, the list of its values, and a description of each for the manual.
macro_rules! described {
    ($(#[$about:meta])* $name:ident { $($value:ident $text:literal,)* }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name {
            $(#[doc = $text] $value,)*
        }

        impl $name {
            pub const ALL: &[Self] = &[$(Self::$value),*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$value => stringify!($value),)*
                }
            }

            pub fn describe(self) -> &'static str {
                match self {
                    $(Self::$value => $text,)*
                }
            }
        }
    };
}
pub(crate) use described;

described! {
    /// A state of the cluster, or a running procedure, that makes some operations unsafe. If several apply, the first
    /// in this list is reported. Muster "only watches" a k3s that another tool still manages.
    #[derive(PartialOrd, Ord, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    Hazard {
        Watched "Muster only watches k3s on this machine",
        Recovery "this server recovers the cluster",
        Split "the cluster may be split in two",
        KeysDiffer "this server may have the only key to some Secrets",
        ServerWatched "Muster only watches k3s on another server",
        AgentWatched "Muster only watches k3s on an agent",
        Unmanaged "a server has no Muster, or another tool may restart it",
        Paused "the cluster is paused",
        WouldNotStart "k3s would not start again with its files or its release",
        ServerLeaving "another server leaves",
        Needed "the cluster needs this machine, for its quorum or its data",
        WouldFound "this machine would create a second cluster",
        MayRun "the machine to remove does not answer, and may still run",
        NotServing "this machine is not ready",
        SettingsUntried "k3s has changed settings here that have not passed their trial",
        K3sOnTrial "k3s has just restarted here, or is on trial",
        Busy "another planned operation holds the lock",
        Unhealthy "another server or agent restarts or is unhealthy, or a new Muster is on trial",
        Budget "a disruption budget holds a pod of this machine. If the machine is being terminated, so do grace periods and local volumes",
        Unmet "`healing.wait-for` is not met",
    }
}
