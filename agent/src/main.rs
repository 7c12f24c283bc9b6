//! The `muster` binary. `docs/development/how-it-works.md` is a tour of the crates behind it.

use std::process::ExitCode;

fn main() -> ExitCode {
    if let Some(commit) = option_env!("MUSTER_COMMIT") {
        muster_daemon::commit::set(commit);
    }
    muster_cli::main()
}
