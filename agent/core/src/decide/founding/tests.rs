//! Tests of the founding algorithm: single cases, thousands of seeded histories, and controls that prove the
//! checks can fail.

mod cases;
mod checker;
mod controls;
mod histories;
mod world;
