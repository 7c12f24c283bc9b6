//! The steps of a plan for preparing the host. They are plain values, so that they can be printed and tested.

use std::fmt;

use muster_core::profile::{Level, Manager, Package};
use muster_core::types::Why;
use serde::ser::SerializeStruct;
use serde::{Serialize, Serializer};

use crate::FileState;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostAct {
    SwapOff {
        /// Path of the area, as the kernel names it.
        path: String,
        /// Its priority, for undoing the step.
        priority: i32,
    },
    /// Writes or removes a file or link.
    PutFile {
        /// Absolute path on the host.
        path: String,
        /// The current state. It is checked again just before the change.
        before: Option<FileState>,
        after: Option<FileState>,
        /// A description of the step, for people.
        does: String,
        /// The changed lines, for people. Never a whole file.
        lines: Vec<String>,
    },
    /// Makes systemd reload its units.
    ReloadUnits,
    LoadModule {
        name: &'static str,
    },
    Install {
        package: Package,
        manager: Manager,
    },
    UfwAllow {
        /// As `ufw allow` takes it.
        rule: String,
    },
    /// Deletes a rule that Muster added to ufw.
    UfwDelete {
        rule: String,
    },
    /// Adds (`true`) or deletes (`false`) the routing rules that keep pods from the cloud's metadata service.
    BlockMetadata(bool),
    /// Adds the routing rules that keep the machine's own users from it.
    CloseMetadataToUsers,
    OpenMetadataToUsers,
    /// Sets a sysctl in the running kernel.
    SetSysctl {
        /// Its key, as sysctl takes it.
        key: String,
        /// Its current value. It is checked again just before the change.
        before: String,
        after: String,
    },
}

impl fmt::Display for HostAct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HostAct::SwapOff { path, .. } => write!(f, "turn off swap on {path}"),
            HostAct::PutFile { does, .. } => f.write_str(does),
            HostAct::ReloadUnits => f.write_str("let systemd read its units again"),
            HostAct::Install { package, manager } => {
                write!(f, "install the package {}", package.name(*manager))
            }
            HostAct::UfwAllow { rule } => write!(f, "ufw allow {rule}"),
            HostAct::UfwDelete { rule } => write!(f, "ufw delete allow {rule}"),
            HostAct::BlockMetadata(true) => f.write_str("block the metadata service for pods"),
            HostAct::BlockMetadata(false) => f.write_str("open the metadata service to pods"),
            HostAct::CloseMetadataToUsers => f.write_str("block the metadata service for local users"),
            HostAct::OpenMetadataToUsers => f.write_str("open the metadata service to local users"),
            HostAct::LoadModule { name } => write!(f, "load the module {name}"),
            HostAct::SetSysctl { key, before, after } => write!(f, "set {key} from {before} to {after}"),
        }
    }
}

/// One step of a plan, with its reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostStep {
    /// The name of the host requirement that this step fulfils.
    pub row: &'static str,
    pub level: Level,
    pub act: HostAct,
    pub why: Why,
}

/// Serialises the action and its reason, never the content of a file.
impl Serialize for HostStep {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let lines = match &self.act {
            HostAct::PutFile { lines, .. } => lines.as_slice(),
            _ => &[],
        };
        let mut fields = serializer.serialize_struct("HostStep", 5)?;
        fields.serialize_field("row", self.row)?;
        fields.serialize_field("level", &self.level)?;
        fields.serialize_field("does", &self.act.to_string())?;
        fields.serialize_field("lines", lines)?;
        fields.serialize_field("why", &self.why)?;
        fields.end()
    }
}
