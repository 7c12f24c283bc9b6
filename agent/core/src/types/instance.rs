//! A machine as its cloud knows it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A cloud's ID of a machine, written as `SCOPE ID`. Unlike a name or an address, it is never used again.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Instance(Box<str>);

impl Instance {
    pub fn new(scope: &str, id: &str) -> Self {
        Self(format!("{scope} {id}").into())
    }

    /// The cloud, with the account and region in which the ID is valid. An API reports the machines of every
    /// other scope as missing.
    pub fn scope(&self) -> &str {
        self.0.split_once(' ').map_or("", |(scope, _)| scope)
    }

    pub fn id(&self) -> &str {
        self.0.split_once(' ').map_or("", |(_, id)| id)
    }
}

impl From<&str> for Instance {
    fn from(text: &str) -> Self {
        Self(text.into())
    }
}

/// A cloud's answer about one instance ID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    /// It runs, or may be started again.
    Exists,
    Terminated,
    /// The answer is empty, as on AWS for an instance that was terminated some time ago.
    Unlisted,
}

/// The results of looking instances up by their IDs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InstancesSeen {
    /// This machine's instance, once the cloud's API has confirmed that it exists.
    pub own: Option<Instance>,
    /// An instance without an entry is unknown.
    pub fates: BTreeMap<Instance, Fate>,
    /// Why the last lookup failed.
    pub failure: Option<String>,
}

impl InstancesSeen {
    pub fn is_terminated(&self, instance: &Instance) -> bool {
        self.fates.get(instance) == Some(&Fate::Terminated)
    }

    /// The cloud's confirmation that an instance is terminated, for display.
    pub fn confirm_end(&self, instance: Option<&Instance>) -> Option<String> {
        let ended = instance.filter(|instance| self.is_terminated(instance))?;
        Some(format!("its cloud reports {} as terminated", super::brief(ended.id())))
    }
}
