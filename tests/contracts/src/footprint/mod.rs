//! Everything that Muster writes outside its own folders. `docs/footprint.md` is generated from these tables, and the
//! lab fails a scenario whose audit log shows a write to the API that they lack.

pub mod api;
#[cfg(test)]
mod host;
#[cfg(test)]
mod page;
