//! How a write to the Kubernetes API is declared. `docs/footprint.md` is generated from the declarations.

use Verb::{Create, Delete, Patch, Update};

/// Why Muster makes a write, and how to prevent or undo it: its row in `docs/footprint.md`.
#[derive(Debug, Clone, Copy)]
pub struct Purpose {
    pub why: &'static str,
    /// The setting that prevents it; empty if there is none.
    pub stopped_by: &'static str,
    pub how_to_undo: &'static str,
}

/// The verbs of Kubernetes's audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
    Patch,
    Delete,
}

impl Verb {
    pub fn word(self) -> &'static str {
        match self {
            Create => "create",
            Update => "update",
            Patch => "patch",
            Delete => "delete",
        }
    }
}

/// A part of an object that belongs to somebody else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Field<'a> {
    Label(&'a str),
    /// The labels that the settings name.
    ConfiguredLabels,
    Annotation(&'a str),
    Spec(&'a str),
    Condition(&'a str),
    Finalizers,
    /// The list in an EndpointSlice.
    Endpoints,
}

#[derive(Debug, Clone, Copy)]
pub struct Request {
    pub verbs: &'static [Verb],
    /// With its subresource, such as `nodes/status`.
    pub resource: &'static str,
    /// `namespace/name`, or the name alone if the resource has no namespace. `*` stands for any text.
    pub object: &'static str,
    /// The fields that a patch may change; empty if the whole object is Muster's.
    pub fields: &'static [Field<'static>],
}

#[derive(Debug, Clone, Copy)]
pub struct Write {
    pub requests: &'static [Request],
    pub purpose: Purpose,
}

/// A request for an object that belongs entirely to Muster.
pub const fn whole(verbs: &'static [Verb], resource: &'static str, object: &'static str) -> Request {
    Request { verbs, resource, object, fields: &[] }
}

pub const fn patch(
    resource: &'static str,
    object: &'static str,
    fields: &'static [Field<'static>],
) -> Request {
    Request { verbs: &[Patch], resource, object, fields }
}
