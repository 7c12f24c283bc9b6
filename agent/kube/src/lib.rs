//! Muster's use of the Kubernetes API. `kube` sends the requests, and `k8s-openapi` has the objects' types. This
//! crate adds Muster's rules:
//!
//! - Unknown is never absent. An error, an incomplete list or a broken watch yields no objects at all.
//! - A [`KubeReader`] cannot write.
//! - Every request has a timeout, and is sent once.
//!
//! It also has the requests that the daemon or the commands share with a feature. Those that only a driver makes are
//! in `muster-requests`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod admin_binding;
mod client;
mod collection;
pub mod counts;
pub mod drain;
mod error;
pub mod former_server;
pub mod gateway_api;
pub mod heal;
mod kubeconfigs;
pub mod local_volumes;
pub mod manifests;
mod node;
pub mod objects;
pub mod orders;
pub mod pools;
pub mod protection;
pub mod quotes;
pub mod removals;
pub mod reports;
pub mod secrets;
pub mod snapshots;
pub mod taints;
pub mod unready;
pub mod workloads;

pub use self::client::{DataDirectory, DeleteIf, KubeApi, KubeReader, Kubeconfig};
pub use self::collection::{Collection, SYSTEM_NAMESPACE};
pub use self::error::{KubeError, refused, says_not_found, unless_changed, unless_missing};
pub use self::node::*;

/// What every module with requests needs.
pub mod prelude {
    pub use kube::api::{DynamicObject, ListParams, ObjectMeta, PartialObjectMeta, Patch};

    pub use crate::objects::pod::PodExt;
    pub use crate::objects::taint::TaintExt;
    pub use crate::objects::volume::{ClaimExt, VolumeExt};
    pub use crate::objects::{Labels, MetaExt};
    pub use crate::{
        Collection, DeleteIf, KubeApi, KubeError, KubeReader, SYSTEM_NAMESPACE, unless_changed,
        unless_missing,
    };
}
