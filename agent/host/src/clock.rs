//! Reads how well the wall clock is synchronised, from the kernel or from chrony. The agent's systemd sandbox
//! forbids asking the kernel, so the agent asks through a helper process outside the sandbox.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use muster_core::types::Known;
use muster_sys::edge::clock::{ClockSync, read_sync_state};
use muster_sys::edge::systemd::transient;
use muster_sys::edge::{exec, fs};

/// The timeout for a helper process. It usually takes a tenth of a second, but a booting machine may be slow.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// The properties of the transient unit: it logs nothing, and can only write its answer.
const HELPER_UNIT_PROPERTIES: [&str; 5] = [
    "LogLevelMax=notice",
    "CapabilityBoundingSet=",
    "NoNewPrivileges=yes",
    "ProtectSystem=strict",
    "ReadWritePaths=/run/muster",
];

/// The clock's synchronisation according to the kernel, or to chrony if the kernel says "not synchronised".
pub async fn read_clock_sync() -> Known<ClockSync> {
    let kernel_answer = ask_kernel().await;
    if kernel_answer.yes().is_none_or(|clock| clock.synchronised) {
        return kernel_answer;
    }

    // While chrony corrects an error of 16 s or more, it tells the kernel that the clock is not synchronised.
    match exec::run("chronyc", &["-c", "tracking"], QUERY_TIMEOUT).await {
        Ok(output) => parse_tracking(&output.stdout).map_or(kernel_answer, Known::Yes),
        Err(_no_chrony) => kernel_answer,
    }
}

/// Parses the CSV line of `chronyc -c tracking`. `None` unless chrony has a time source.
fn parse_tracking(line: &str) -> Option<ClockSync> {
    let fields: Vec<&str> = line.trim().split(',').collect();
    let [_source_id, _source_name, _stratum, _measured_at, offset, .., leap_status] = fields[..] else {
        return None;
    };
    if leap_status == "Not synchronised" {
        return None;
    }

    let seconds: f64 = offset.parse().ok()?;
    Some(ClockSync { synchronised: true, offset_micros: (seconds.abs() * 1e6) as u64 })
}

/// Reads the kernel's sync state. `ProtectClock=` in Muster's unit forbids even reading it, so the fallback is
/// `muster clock` in a transient unit without any capability.
async fn ask_kernel() -> Known<ClockSync> {
    let read_error = match read_sync_state() {
        Ok(sync_state) => return Known::Yes(sync_state),
        Err(error) => error.to_string(),
    };
    let unknown = |cause: String| Known::unknown("the discipline of the clock", cause);
    let has_systemd = fs::known_there(Path::new("/run/systemd/system")) == Known::Yes(());
    if !has_systemd {
        return unknown(read_error);
    }
    let program = match std::env::current_exe() {
        Ok(program) => program.display().to_string(),
        Err(error) => return unknown(format!("{read_error}; this program's path: {error}")),
    };
    match transient::run(&HELPER_UNIT_PROPERTIES, &[&program, "clock"], QUERY_TIMEOUT).await {
        Ok(output) => {
            parse_helper_output(&output).map_or_else(|error| unknown(format!("{error:#}")), Known::Yes)
        }
        Err(error) => unknown(format!("{read_error}; outside the sandbox: {error}")),
    }
}

fn parse_helper_output(text: &str) -> anyhow::Result<ClockSync> {
    serde_json::from_str(text).context("an answer that is none")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines are from chrony 4.3.
    #[test]
    fn chrony_knows_how_far_off_a_clock_is_while_it_has_a_source() {
        let ahead = "7F000001,127.0.0.1,4,1798901747.469997560,-60.000003815,-0.000000033,0.000000264,0.079,\
                     -0.001,0.247,0.000008426,0.000002292,0.3,Normal\n";
        let alone = "00000000,,0,0.000000000,0.000000000,0.000000000,0.000000000,0.000,0.000,0.000,\
                     1.000000000,1.000000000,0.0,Not synchronised\n";

        assert_eq!(parse_tracking(ahead), Some(ClockSync { synchronised: true, offset_micros: 60_000_003 }));
        assert_eq!(parse_tracking(alone), None);
        assert_eq!(parse_tracking(""), None);
    }

    #[test]
    fn what_the_other_process_prints_is_what_was_asked() {
        let seen = ClockSync { synchronised: true, offset_micros: 1_234 };
        let printed = serde_json::to_string(&seen).unwrap();
        assert_eq!(parse_helper_output(&(printed + "\n")).unwrap(), seen);
        for bad in ["", "{}", "muster: what?", "{\"synchronised\":true,\"offset_micros\":-1}"] {
            assert!(
                parse_helper_output(bad).unwrap_err().to_string().starts_with("an answer that is none"),
                "{bad}"
            );
        }
    }

    #[test]
    fn the_unit_outside_holds_no_capability_and_says_nothing() {
        assert!(
            HELPER_UNIT_PROPERTIES.contains(&"CapabilityBoundingSet=")
                && HELPER_UNIT_PROPERTIES.contains(&"LogLevelMax=notice")
        );
    }
}
