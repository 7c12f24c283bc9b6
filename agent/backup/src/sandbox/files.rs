//! Writes the sandbox's data, tokens and configuration.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};
use muster_core::config::Settings;
use muster_core::types::{SUPERVISOR_PORT, Secret};
use muster_k3s::config::place;
use muster_k3s::config::render::WantedFile;
use muster_k3s::etcd::bootstrap;
use muster_k3s::passwords::PasswordHistory;
use muster_k3s::{Paths, loopback};
use muster_sys::edge::fs;

use super::count::Expected;
use super::failure::{SandboxFailure, bad_backup, blame_pack, blame_snapshot};
use super::flags::SandboxFlags;
use super::k3s_config::config;
use super::limits::{self, is_left_out};
use super::unit::{service, unit};
use crate::pack::{self, SNAPSHOT};
use crate::rehearsal::Rehearsal;
use crate::{Finder, snapshot};

/// The memory for a rehearsal without a backup, which may still start the controllers or the kubelet.
const EMPTY_SANDBOX_MIB: u64 = 700;
/// Room for the programs that a release unpacks, which are about 250 MB.
const PROGRAMS_BYTES: u64 = 400 << 20;

/// The data on which k3s starts in a sandbox.
#[derive(Default)]
pub(super) struct SandboxData {
    /// The length of the snapshot, if there is one.
    snapshot_bytes: Option<u64>,
    objects: BTreeMap<String, u64>,
    flags: SandboxFlags,
    needed_mib: u64,
    free_mib: u64,
}

impl SandboxData {
    pub(super) fn empty() -> anyhow::Result<Self> {
        let free_mib = require_memory(EMPTY_SANDBOX_MIB)?;
        Ok(Self { needed_mib: EMPTY_SANDBOX_MIB, free_mib, ..Self::default() })
    }
}

/// Returns how many MiB are free.
fn require_memory(needed: u64) -> anyhow::Result<u64> {
    let free = read_free_mib().context("Muster cannot tell how much memory is free")?;
    ensure!(free >= needed, "{free} MiB of memory are free, and {needed} are needed");
    Ok(free)
}

/// Decrypts a backup into the sandbox, checks that the machine has room for it, and prepares its snapshot for k3s.
pub(super) fn unpack(
    settings: &Settings,
    finder: &Finder,
    file: &Path,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
) -> Result<SandboxData, SandboxFailure> {
    let unpacked = sandbox.join("open");
    fs::create_directory(&unpacked, 0o700)?;
    let (_, manifest) = pack::open(file, &finder.key, Some(&unpacked)).map_err(blame_pack)?;
    let original = unpacked.join(SNAPSHOT);
    let original_bytes = snapshot::verify_checksum(&original).map_err(bad_backup)?;

    let needed_mib = limits::estimate_memory_mib(original_bytes);
    // A quarter of the free memory stays with the machine's own work.
    let free_mib = require_memory(needed_mib * 4 / 3)?;
    let unpacks_programs = rehearsal.is_some_and(|rehearsal| rehearsal.binary.is_some());
    finder.backup_dir.ensure_room(original_bytes * 3 + if unpacks_programs { PROGRAMS_BYTES } else { 0 })?;

    let prepared = sandbox.join("snapshot");
    let to = fs::create_new(&prepared)?;
    let history = PasswordHistory::of(settings);
    let passwords = history.newest();
    let rekey = |entries| bootstrap::for_restore(entries, &[passwords], &history);
    let (increment, replacements) = (snapshot::REVISION_INCREMENT, snapshot::Objects::new());
    snapshot::write_with_raised_revision(
        &original,
        original_bytes,
        increment,
        &is_left_out,
        &replacements,
        &rekey,
        to,
    )
    .map_err(blame_snapshot)?;

    let prepared_bytes = snapshot::verify_checksum(&prepared).map_err(bad_backup)?;
    let snapshot::Summary { objects, encryption, .. } =
        snapshot::summary(&prepared, prepared_bytes).map_err(bad_backup)?;
    let flags = SandboxFlags::read(&unpacked, &manifest, encryption)?;
    Ok(SandboxData { snapshot_bytes: Some(prepared_bytes), objects, flags, needed_mib, free_mib })
}

/// Writes the files of the sandbox. Returns how many MiB of memory are free.
pub(super) fn write_sandbox_files(
    settings: &Settings,
    data: SandboxData,
    sandbox: &Path,
    rehearsal: Option<&Rehearsal>,
    start_line: &str,
) -> Result<u64, SandboxFailure> {
    let SandboxData { snapshot_bytes, objects, flags, needed_mib, free_mib } = data;
    let mut paths = Paths::of(settings);
    if let Some(binary) = rehearsal.and_then(|rehearsal| rehearsal.binary.clone()) {
        // The unit mounts the programs that k3s has unpacked in `data_dir`. Name a directory that does not exist, so
        // that the other release unpacks its own into the sandbox.
        paths.data_dir = sandbox.join("none");
        paths.binary = binary;
    }
    let history = PasswordHistory::of(settings);
    let passwords = history.newest();
    let api = SocketAddr::new(loopback(&settings.k3s.service_cidr), SUPERVISOR_PORT);
    fs::write_json(&sandbox.join("expected.json"), &Expected { api, objects })?;
    let file = |path, text, mode| WantedFile { path, content: Secret::new(text), mode };
    let secret = |name: &str, text: &Secret| file(sandbox.join(name), format!("{}\n", text.expose()), 0o600);
    let program = std::env::current_exe()?;
    let memory_mib = limits::choose_memory_mib(needed_mib, free_mib);
    let unit = unit(&paths, sandbox, &program, settings, memory_mib, start_line, snapshot_bytes.is_some());
    let length = snapshot_bytes.unwrap_or_default();
    let files = [
        secret("token", &passwords.server),
        secret("k3s/server/token", &passwords.server),
        secret("agent-token", &passwords.agent),
        file(sandbox.join("config.yaml"), config(settings, sandbox, &flags, rehearsal, length), 0o600),
        file(paths.root.join(format!("run/systemd/system/{}.service", service(rehearsal))), unit, 0o644),
    ];
    place::put(&files)?;
    place::put(flags.provider.as_slice())?;
    Ok(free_mib)
}

fn read_free_mib() -> Option<u64> {
    let text = fs::known_text(Path::new("/proc/meminfo"));
    let line = text.yes()?.lines().find_map(|line| line.strip_prefix("MemAvailable:"))?;
    line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok().map(|kib| kib >> 10)
}
