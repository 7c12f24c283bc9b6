//! A feature that shows whether the faults of another one hold it up.

use muster_core::config::Settings;
use muster_core::decide::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::{Declaration, Feature, Guard, Retry, Situation, Step, View, Work};
use muster_core::gossip::Role;
use muster_core::types::Rule;

use crate::engine::context::{Context, Controls};
use crate::engine::driver::{Driver, Launch, Tick};

/// The last feature of the list. It always has one step before the core's, and one after all others.
#[derive(Debug, Clone, Default)]
pub struct Bystander;

#[derive(Debug, Clone, PartialEq)]
pub enum Chore {
    Early,
    Late,
}

impl Feature for Bystander {
    const NAME: &str = "bystander";
    type Step = Chore;
    type Claim = ();

    fn plan(_: View<'_, Self>, _: &Settings, _: Situation<'_>) -> Work<Chore> {
        Work::of([Chore::Early])
    }

    fn plan_while_serving(_: View<'_, Self>, _: Role) -> Work<Chore> {
        Work::of([Chore::Late])
    }
}

impl Step for Chore {
    fn declare(&self) -> Declaration {
        let retry = if *self == Self::Early { Retry::BackOff } else { Retry::NextTick };
        Declaration {
            admission: None,
            guard: Guard::Managed,
            log: None,
            failure: Rule::MarkFailed,
            retry,
            writes: &[],
        }
    }
}

impl Driver for Bystander {
    type Feature = Self;

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self
    }

    async fn read(&mut self, _: Tick<'_>, _: &Context<'_>) -> Self {
        Self
    }

    async fn perform(
        &mut self,
        _: Admitted<Chore>,
        _: View<'_, Self>,
        _: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        Ok(Outcome::Done)
    }
}
