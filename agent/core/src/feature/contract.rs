//! The trait through which Muster's core consults a feature, such as backups or upgrades, on every tick.

use std::fmt::Debug;

use super::claim_part::ClaimPart;
use super::influence::{Checkpoint, Condition, HealerPhase, Hold, Objection};
use super::step::Step;
use super::view::View;
use super::work::{Situation, Work};
use crate::config::Settings;
use crate::decide::change::due::Due;
use crate::decide::heal::Advice;
use crate::footprint::Write;
use crate::gossip::Role;
use crate::status::Status;
use crate::types::receipt::Receipt;
use crate::types::{Hazard, Known, QueueEntry, Why};

/// A feature's facts at one tick, with its decisions. The default value means that nothing was read.
///
/// Every function is pure. A feature implements only those that it needs. "It" is the feature throughout.
pub trait Feature: Debug + Clone + Default + Send + Sync + 'static {
    /// The name of its folder.
    const NAME: &'static str;
    /// The writes that its steps may make, from which its rows in `docs/footprint.md` are generated.
    const WRITES: &'static [Write] = &[];
    type Step: Step;
    /// Its part of a claim, or `()`. A list of features with another feature's part here does not compile.
    type Claim: ClaimPart;

    /// Carries its memory over from the previous tick. A restart of Muster loses that memory.
    fn recall(&mut self, _earlier: &Self, _seen: View<'_>) {}

    // Its own work.

    /// The work in any phase. These steps come before the core's.
    fn plan(_seen: View<'_, Self>, _settings: &Settings, _situation: Situation<'_>) -> Work<Self::Step> {
        Work::default()
    }

    /// The work on a member that is Ready. These steps come after the core's repairs.
    fn plan_while_serving(_seen: View<'_, Self>, _role: Role) -> Work<Self::Step> {
        Work::default()
    }

    // Its messages.

    /// Its part of this machine's claim.
    fn claim(_seen: View<'_, Self>, _role: Role) -> Option<Self::Claim> {
        None
    }

    /// Adds its figures and warnings to the status.
    fn show(_seen: View<'_, Self>, _status: &mut Status) {}

    /// Reports the progress of the operator's orders that it carries out, given this tick's reasons and warnings.
    fn issue_receipts(_seen: View<'_, Self>, _reasons: &[&Why]) -> Vec<Receipt> {
        Vec::new()
    }

    // Its influence on the core.

    /// Reports what it knows about this machine's condition.
    fn report_condition(&self, _condition: &mut Condition) {}

    /// The restart that it needs on this machine, if any. The core then requests the turn.
    fn find_due(_seen: View<'_, Self>, _role: Role) -> Option<Due<Self::Step>> {
        None
    }

    /// The cluster-wide state of its planned operation. Only servers call this. It must not query `admission`.
    fn find_planned(_seen: View<'_, Self>) -> Known<QueueEntry> {
        Known::Absent
    }

    /// Whether it causes this hazard: a state of the cluster in which admission holds back some operations.
    fn find_hazard(_seen: View<'_, Self>, _hazard: Hazard) -> Known<Why> {
        Known::Absent
    }

    /// Makes this machine wait on its way into the cluster, or out of it.
    fn hold(_seen: View<'_, Self>, _checkpoint: Checkpoint) -> Option<Hold<Self::Step>> {
        None
    }

    /// Why this machine must not tell its autoscaling group to terminate it. `meanwhile` is text for the
    /// advice, and says what the machine does until then.
    fn object_to_end(_seen: View<'_, Self>, _meanwhile: &str) -> Option<Objection> {
        None
    }

    /// Whether every write of the cluster is safe elsewhere, so that even its last server may go.
    fn has_stored_cluster(_seen: View<'_, Self>) -> bool {
        false
    }

    /// Proposes an action to the healer (the server that repairs the cluster), which checks it like its own actions.
    fn advise_healer(_seen: View<'_, Self>, _phase: HealerPhase<'_>) -> Option<Advice> {
        None
    }
}
