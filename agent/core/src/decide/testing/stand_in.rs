//! A feature that does what a test of the core tells it.

use std::sync::Arc;

use crate::decide::admission::Operation;
use crate::decide::{Act, Observed};
use crate::feature::{
    Declaration, Due, Feature, FeatureStep, Features, Guard, RequiredServers, Retry, Step, View,
};
use crate::gossip::Role;
use crate::types::{Hazard, Known, QueueEntry, Rule, Why};

#[derive(Debug, Clone, Default)]
pub struct StandIn {
    pub hazard: Option<(Hazard, Known<Why>)>,
    /// The row of a restart that is due.
    pub due: Option<Operation>,
    pub planned: Option<QueueEntry>,
}

impl StandIn {
    /// Adds it to the scene, unless it is there.
    pub fn of(seen: &mut Observed) -> &mut Self {
        if seen.features.get::<Self>().is_none() {
            seen.features = Features::default().with::<Self>().into();
        }
        Arc::make_mut(&mut seen.features).get_mut()
    }

    pub fn act(admission: Option<Operation>, guard: Guard) -> Act {
        Act::Feature(FeatureStep::new(Self::NAME, Declared { admission, guard }))
    }
}

impl Feature for StandIn {
    const NAME: &str = "stand_in";
    type Step = Declared;
    type Claim = ();

    fn find_due(seen: View<'_, Self>, _: Role) -> Option<Due<Declared>> {
        Some(Due {
            operation: seen.own.due?,
            rule: Rule::K3sUpgrade,
            detail: String::new(),
            fix: "",
            hold: None,
            required_servers: RequiredServers::All,
            act: None,
        })
    }

    fn find_planned(seen: View<'_, Self>) -> Known<QueueEntry> {
        seen.own.planned.map_or(Known::Absent, Known::Yes)
    }

    fn find_hazard(seen: View<'_, Self>, hazard: Hazard) -> Known<Why> {
        match &seen.own.hazard {
            Some((own, answer)) if *own == hazard => answer.clone(),
            _ => Known::Absent,
        }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub struct Declared {
    admission: Option<Operation>,
    guard: Guard,
}

impl Step for Declared {
    fn declare(&self) -> Declaration {
        let Self { admission, guard } = self.clone();
        Declaration {
            admission,
            guard,
            log: None,
            failure: Rule::RemedyFailed,
            retry: Retry::NextTick,
            writes: &[],
        }
    }
}
