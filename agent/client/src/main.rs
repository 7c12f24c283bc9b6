//! The `muster` of macOS and Windows: see the library for everything.

use std::process::ExitCode;

fn main() -> ExitCode {
    muster_client::cli::client::main()
}
