//! Everything that Muster writes outside its own folders. `docs/footprint.md` is generated from these tables, and the
//! lab fails a scenario whose audit log shows a write to the API that they lack.

pub mod api;
#[cfg(test)]
mod host;
#[cfg(test)]
mod page;

/// What the page says about a write.
#[derive(Debug, Clone, Copy)]
pub struct Purpose {
    pub why: &'static str,
    /// The setting that prevents it; empty if there is none.
    pub stopped_by: &'static str,
    pub undone: &'static str,
}
