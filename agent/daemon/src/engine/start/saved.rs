//! Reads the files that may already fix the node's name and address.

use muster_core::config::Settings;
use muster_core::k3s::ConfigFile;
use muster_core::ledger::{Data, Record};
use muster_k3s::Paths;
use muster_k3s::config::own;
use muster_sys::edge::fs;

pub(super) fn read_operators_config(settings: &Settings) -> Option<ConfigFile> {
    own::parse_operators_config(&Paths::of(settings))
}

pub(super) fn read_saved_record(settings: &Settings) -> Option<Record> {
    muster_sys::ledger::known(&settings.state_dir).assume_absent("Muster parks if the ledger is unreadable")
}

/// k3s's configuration as Muster wrote it, if `is_relevant` is true for the ledger's state of the data.
pub(super) fn read_generated_config(
    settings: &Settings,
    is_relevant: impl Fn(&Data) -> bool,
) -> Option<ConfigFile> {
    let data = read_saved_record(settings)?.data;
    if !is_relevant(&data) {
        return None;
    }
    let text = fs::known_text(&Paths::of(settings).config());
    let text = text.assume_absent("a member does not start while it cannot be read")?;
    muster_k3s::parse_config(&text).ok().filter(|file| file.by_muster)
}
