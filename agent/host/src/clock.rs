//! Reads how well the wall clock is synchronised: in this process, or outside the agent's sandbox, which
//! forbids it.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use muster_core::types::Known;
use muster_sys::edge::clock::{Discipline, discipline};
use muster_sys::edge::fs;
use muster_sys::edge::systemd::transient;

/// Starting one small process through systemd takes a tenth of a second, but a machine that boots may be
/// slow.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The transient unit logs nothing, and can only write its answer.
const CONFINED: [&str; 5] = [
    "LogLevelMax=notice",
    "CapabilityBoundingSet=",
    "NoNewPrivileges=yes",
    "ProtectSystem=strict",
    "ReadWritePaths=/run/muster",
];

/// Queries the kernel. `ProtectClock=` of the agent's unit forbids the call, even for reading. Then a
/// transient unit of this program makes it, without any capability.
pub async fn clock() -> Known<Discipline> {
    let refused = match discipline() {
        Ok(discipline) => return Known::Yes(discipline),
        Err(error) => error.to_string(),
    };
    let unknown = |cause: String| Known::unknown("the discipline of the clock", cause);
    if fs::known_there(Path::new("/run/systemd/system")) != Known::Yes(()) {
        return unknown(refused);
    }
    let program = match std::env::current_exe() {
        Ok(program) => program.display().to_string(),
        Err(error) => return unknown(format!("{refused}; this program's path: {error}")),
    };
    match transient::run(&CONFINED, &[&program, "clock"], QUERY_TIMEOUT).await {
        Ok(output) => parse(&output).map_or_else(|error| unknown(format!("{error:#}")), Known::Yes),
        Err(error) => unknown(format!("{refused}; outside the sandbox: {error}")),
    }
}

/// Parses the output of `muster clock`.
fn parse(text: &str) -> anyhow::Result<Discipline> {
    serde_json::from_str(text).context("an answer that is none")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_other_process_prints_is_what_was_asked() {
        let seen = Discipline { synchronised: true, offset_micros: 1_234 };
        let printed = serde_json::to_string(&seen).unwrap();
        assert_eq!(parse(&(printed + "\n")).unwrap(), seen);
        for bad in ["", "{}", "muster: what?", "{\"synchronised\":true,\"offset_micros\":-1}"] {
            assert!(parse(bad).unwrap_err().to_string().starts_with("an answer that is none"), "{bad}");
        }
    }

    #[test]
    fn the_unit_outside_holds_no_capability_and_says_nothing() {
        assert!(CONFINED.contains(&"CapabilityBoundingSet=") && CONFINED.contains(&"LogLevelMax=notice"));
    }
}
