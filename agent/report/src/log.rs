//! The log: standard error, which is the journal under systemd. `MUSTER_LOG` has levels, such as
//! `info,chitchat=debug`.

use tracing::Level;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

/// Maps the module names that people write in `MUSTER_LOG` to the crates that hold those modules.
const CRATES: [(&str, &str); 11] = [
    ("muster::report", "muster_report"),
    ("muster::gossip", "muster_gossip"),
    ("muster::backup", "muster_backup"),
    ("muster::config", "muster_config"),
    ("muster::database", "muster_database"),
    ("muster::discovery", "muster_discovery"),
    ("muster::edge", "muster_sys::edge"),
    ("muster::host", "muster_host"),
    ("muster::image", "muster_host::image"),
    ("muster::k3s", "muster_k3s"),
    ("muster::ledger", "muster_sys::ledger"),
];

/// Starts logging for the service. A second call changes nothing.
#[expect(clippy::disallowed_methods, reason = "the log's own filter is read before any configuration can be")]
pub fn begin() {
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .without_time()
        .with_target(false)
        // Ignore write errors, because Muster must keep running if standard error is closed.
        .log_internal_errors(false);
    let levels = levels(std::env::var("MUSTER_LOG").ok().as_deref());
    let _ = tracing_subscriber::registry().with(levels).with(lines).try_init();
}

/// Parses the log levels, or returns the defaults. `Targets` suffices, because Muster has no spans to filter by.
fn levels(wanted: Option<&str>) -> Targets {
    let parse = |text: &str| {
        let text = CRATES.iter().fold(text.to_owned(), |text, (module, target)| text.replace(module, target));
        let parts: Vec<&str> = text.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
        parts.join(",").parse().ok()
    };
    let defaults = || {
        Targets::new()
            .with_default(Level::INFO)
            .with_target("chitchat", Level::WARN)
            .with_target("object_store", Level::WARN)
    };
    // `kube` logs every failed request as an error, and may quote an object. Muster reports the failures itself.
    wanted.and_then(parse).unwrap_or_else(defaults).with_target("kube_client", LevelFilter::OFF)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_in_another_crate_is_named_as_a_module() {
        let levels = levels(Some("info,muster::backup=debug"));
        assert!(levels.would_enable("muster_backup::store", &Level::DEBUG));
        assert!(!levels.would_enable("muster_k3s::probe", &Level::DEBUG));
    }

    #[test]
    fn levels_are_read_as_people_write_them() {
        // The highest log levels of Muster and of chitchat.
        for (wanted, own, gossip) in [
            (None, Level::INFO, Level::WARN),
            (Some("chitchat=loud"), Level::INFO, Level::WARN),
            (Some("DEBUG"), Level::DEBUG, Level::DEBUG),
            (Some("info, chitchat=debug,"), Level::INFO, Level::DEBUG),
            (Some("warn,muster"), Level::TRACE, Level::WARN),
            (Some(""), Level::ERROR, Level::ERROR),
        ] {
            let most = |target| {
                let all = [Level::TRACE, Level::DEBUG, Level::INFO, Level::WARN, Level::ERROR];
                all.into_iter().find(|level| levels(wanted).would_enable(target, level))
            };
            assert_eq!(
                (most("muster::engine"), most("chitchat::server")),
                (Some(own), Some(gossip)),
                "{wanted:?}"
            );
        }
    }
}
