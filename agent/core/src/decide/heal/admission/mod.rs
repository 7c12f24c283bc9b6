//! The one table that says which operation may happen under which hazard.
//!
//! The facts come from three places: `running.rs` has the agent's, `wipe.rs` those of `muster reset` and
//! `muster uninstall`, which work without the agent, and `removal.rs` those of `muster remove`.

pub mod removal;
mod running;
pub mod wipe;

use std::fmt;

pub use running::hazard;

use crate::types::{Known, Rule, Why};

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

            pub fn describe(self) -> &'static str {
                match self {
                    $(Self::$value => $text,)*
                }
            }
        }
    };
}

described! {
    /// A change of a machine or of the cluster.
    Operation {
        Leave "`leave`",
        LeaveBroken "`leave` of a server that is not well",
        LeaveUnattended "leaving at a power-off or a cloud's notice",
        Remove "`remove`",
        Wipe "`reset`, `uninstall`",
        DeleteDiscarded "`discarded --remove`",
        Recover "`recover`",
        Repair "`fold`, `founding`, `secrets repair`, `drill`, `--give-up-cluster`",
    }
}

described! {
    /// A state of the cluster, or a running procedure, that makes some operations unsafe. Of several, the first
    /// is reported.
    Hazard {
        Watched "Muster only watches k3s on this machine",
        Recovery "this server recovers the cluster",
        KeysDiffer "this server may have the only key to some Secrets",
        ServerWatched "Muster only watches k3s on another server",
        ServerLeaving "another server leaves",
        Needed "the cluster needs this machine, for its quorum or its data",
        MayRun "the machine to remove does not answer, and may still run",
        NotServing "this machine does not serve",
        Unwell "another server restarts or is not well",
        Budget "a disruption budget holds a pod of this machine",
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Allow,
    /// A request is accepted, and carried out when the hazard is over.
    Wait,
    Refuse,
}

impl Operation {
    /// A new operation or hazard does not compile until all of its pairs are decided.
    #[rustfmt::skip]
    pub fn under(self, hazard: Hazard) -> Verdict {
        use Verdict::{Allow as A, Refuse as R, Wait as W};
        let row: [Verdict; Hazard::ALL.len()] = match self {
            //                        Watched
            //                        |  Recovery
            //                        |  |  KeysDiffer
            //                        |  |  |  ServerWatched
            //                        |  |  |  |  ServerLeaving
            //                        |  |  |  |  |  Needed
            //                        |  |  |  |  |  |  MayRun
            //                        |  |  |  |  |  |  |  NotServing
            //                        |  |  |  |  |  |  |  |  Unwell
            //                        |  |  |  |  |  |  |  |  |  Budget
            Self::Leave           => [R, W, W, A, W, W, A, A, W, W],
            Self::LeaveBroken     => [R, W, W, A, W, W, A, A, A, W],
            Self::LeaveUnattended => [R, W, W, A, W, W, A, A, A, A],
            Self::Remove          => [R, R, A, A, A, A, R, A, A, A],
            Self::Wipe            => [R, R, R, A, A, R, A, A, A, A],
            Self::DeleteDiscarded => [A, R, A, A, A, A, A, R, A, A],
            Self::Recover         => [R, A, A, R, A, A, A, A, A, A],
            Self::Repair          => [R, A, A, A, A, A, A, A, A, A],
        };
        row[hazard as usize]
    }
}

/// When the table is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// A command is about to leave a request for the agent.
    Request,
    /// The change is about to be made.
    Act,
}

/// The hazard that stops an operation, with what it waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub hazard: Hazard,
    pub why: Why,
}

impl fmt::Display for Refusal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}. Next: {}", self.why.detail, self.why.next)
    }
}

impl std::error::Error for Refusal {}

impl Hazard {
    /// Why this hazard must be assumed. One that cannot be ruled out counts as present.
    pub fn assumed(self, found: Known<Why>) -> Option<Why> {
        found.into_result().unwrap_or_else(|unread| {
            let detail = format!("Muster cannot tell whether {}: it {unread}", self.describe());
            Some(Why::new(Rule::RemedyFailed, detail, format!("waits until Muster can read {}", unread.what)))
        })
    }
}

/// Admits or refuses an operation. `find` is asked only for the hazards that matter to it.
pub fn admit(
    operation: Operation,
    moment: Moment,
    find: impl Fn(Hazard) -> Known<Why>,
) -> Result<(), Refusal> {
    let matters = |hazard: &&Hazard| match operation.under(**hazard) {
        Verdict::Allow => false,
        Verdict::Wait => moment == Moment::Act,
        Verdict::Refuse => true,
    };
    let refusal = |&hazard: &Hazard| Some(Refusal { hazard, why: hazard.assumed(find(hazard))? });
    Hazard::ALL.iter().filter(matters).find_map(refusal).map_or(Ok(()), Err)
}

/// A hazard whose facts are known.
fn found(why: Option<Why>) -> Known<Why> {
    why.map_or(Known::Absent, Known::Yes)
}

/// [`Hazard::Watched`], from whether k3s here belongs to another tool.
pub fn watched(is_watched: Known<()>) -> Known<Why> {
    let next = "to let Muster run it, on a server: muster adopt --take-over. To remove Muster here: muster adopt --undo";
    is_watched.map(|()| Why::new(Rule::AdoptionWatching, Hazard::Watched.describe(), next))
}

/// [`Hazard::Recovery`].
pub fn recovery(data: &crate::ledger::Data) -> Known<Why> {
    let why = || {
        Why::new(Rule::Recovering, "a recovery is under way on this machine", "wait for its end: muster why")
    };
    found(matches!(data, crate::ledger::Data::Recovering { .. }).then(why))
}

#[cfg(test)]
mod tests;
