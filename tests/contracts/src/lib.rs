//! What Muster promises across all its crates: stored formats open, parsers survive any input, the manual agrees with
//! the code, and nothing is written that the footprint does not list.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

pub mod footprint;
#[cfg(test)]
mod formats;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(test)]
mod manual;
