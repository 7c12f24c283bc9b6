//! Some machines poll the servers instead of gossiping, so their silence shows only after minutes. This marks such a
//! machine as unreachable as soon as its cloud reports it as terminated.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::gossip::PeerView;
use crate::types::{Instance, InstancesSeen};

/// The terminated instances that still count as live in gossip. They are remembered here, because `InstancesSeen`
/// may forget an instance before gossip notices its silence.
#[derive(Debug, Default)]
pub struct TerminatedPollers(BTreeSet<Instance>);

impl TerminatedPollers {
    pub fn mark_as_silent(&mut self, instances: &InstancesSeen, view: &mut Arc<PeerView>) {
        let pollers = view.peers.values().filter(|peer| peer.live && peer.is_polling);
        let recorded = pollers.filter_map(|peer| peer.claim.instance.as_ref());
        let gone = recorded.filter(|instance| self.0.contains(instance) || instances.is_terminated(instance));
        self.0 = gone.cloned().collect();
        if self.0.is_empty() {
            return;
        }

        for peer in Arc::make_mut(view).peers.values_mut() {
            if peer.is_polling
                && peer.claim.instance.as_ref().is_some_and(|instance| self.0.contains(instance))
            {
                peer.live = false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::testing::peer;
    use crate::types::InstanceStatus;

    #[test]
    fn a_poller_is_silent_from_the_clouds_report_on_unless_its_disk_runs_in_another_instance() {
        let mut terminated = TerminatedPollers::default();
        let mut is_live = |instance: &str, fate: Option<InstanceStatus>| {
            let mut worker = peer(7, [10, 0, 0, 7].into(), true);
            worker.is_polling = true;
            worker.claim_mut().instance = Some(instance.into());
            let peers = [(worker.claim.owner.clone(), worker)].into();
            let mut view = Arc::new(PeerView { peers, ..PeerView::default() });

            let mut instances = InstancesSeen::default();
            instances.statuses.extend(fate.map(|fate| (instance.into(), fate)));
            terminated.mark_as_silent(&instances, &mut view);
            view.live().count() == 1
        };

        assert!(is_live("aws i-7", Some(InstanceStatus::Unlisted)));
        assert!(!is_live("aws i-7", Some(InstanceStatus::Terminated)));
        assert!(!is_live("aws i-7", None));
        assert!(is_live("aws i-8", None));
    }
}
