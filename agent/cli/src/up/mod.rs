//! `muster up`: installs the agent as a service of this machine, starts it, and follows it until it serves.

pub(super) mod arrival;
pub(super) mod description;
pub(super) mod kept;
mod reasons;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use muster_client::cli::context::{Invocation, require_root};
use muster_client::cli::order::ticket::Ticket;
use muster_client::cli::terminal::screen::Detail;
use muster_client::cli::{DONE, runtime};
use muster_config::Env;
use muster_core::config::Settings;
use muster_core::status::Status;
use muster_host::{Scope, Tree};
use muster_k3s::release::fetch::{BinaryRunner, RunBinary};
use muster_k3s::settings::{load, load_making_token};
use muster_k3s::{PACKAGED_MUSTER, program};
use muster_sys::edge::clock;
use muster_sys::edge::fs::{self, text};
use muster_sys::edge::net::netif::find_public_address;
use muster_sys::edge::systemd::{self, InitKind};

use muster_daemon::engine::start::node_address;

/// The units, as the image builds ship them.
const SYSTEMD_UNIT: &str = include_str!("../../../../images/systemd/muster.service");
const LEAVE_UNIT: &str = include_str!("../../../../images/systemd/muster-leave.service");
const OPENRC_SCRIPT: &str = include_str!("../../../../images/openrc/muster");
/// Where the units look for the binary, as they are shipped.
const BINARY: &str = "/usr/local/bin/muster";
const SAVED_FLAGS_FILE: &str = "/etc/muster/conf.d/50-up.toml";
const SAVE_TOKEN: &str = "Save the token outside the cluster, because you need it to restore a backup.\n\
                          To print it: muster token show";

/// Saves the flags, installs the binary and the service, and restarts it. Returns the path of its status file.
pub(super) fn install_and_start(ctx: &Invocation, detail: Detail) -> anyhow::Result<PathBuf> {
    require_root("muster up installs a service")?;
    // A single machine without a token generates one below, so it cannot belong to an existing cluster.
    let is_new_cluster = load(Path::new("/"), &Env::of_command(), &ctx.flags)
        .is_err_and(|errors| errors.path_for_generated_token().is_some());
    let loaded = load_making_token(Path::new("/"), &Env::of_command(), &ctx.flags, clock::random)?;
    if ctx.flags.config_dir.is_some() {
        bail!(
            "the service reads /etc/muster: copy the files of --config-dir there, and run muster up without it"
        );
    }
    let verbose = detail.is_verbose();
    super::revisions::set_servers(ctx)?;
    let mut flags = ctx.flags.settings();
    if is_new_cluster && needs_wireguard(&loaded.settings) {
        eprintln!("This machine has a public address, so pod traffic uses WireGuard on UDP 51820-51821.");
        flags.push(("k3s.flannel-backend", "wireguard-native".into()));
    }
    save_flags(&flags, verbose)?;
    install_binary(verbose)?;
    let status_file = muster_report::file::status_path(&loaded.settings.run_dir);
    runtime()?.block_on(start_service(&status_file, verbose))?;
    Ok(status_file)
}

pub(super) fn up(ctx: &Invocation, detail: Detail) -> anyhow::Result<u8> {
    follow(ctx, &install_and_start(ctx, detail)?, detail)
}

/// Follows a machine on which Muster has been started.
pub(super) fn follow(ctx: &Invocation, status_file: &Path, detail: Detail) -> anyhow::Result<u8> {
    Ticket::Join.hand_out(ctx);
    // If another installer has set up k3s here, Muster only watches it.
    if super::watched::is_watched(ctx) {
        return super::watched::follow_until_watched(ctx);
    }

    let code = if detail.is_verbose() {
        println!("Muster is running as a service. Its progress follows; Ctrl-C does not stop it");
        reasons::follow_reasons(status_file)?
    } else {
        arrival::follow_until_ready(ctx)?
    };
    if code == DONE && ctx.status().is_ok_and(|status| has_created_cluster(&status)) {
        eprintln!("\n{SAVE_TOKEN}");
    }
    Ok(code)
}

/// Whether this machine created the cluster. Only then is the advice to save the token needed, because every other
/// machine got its token from elsewhere.
fn has_created_cluster(status: &Status) -> bool {
    status.certificate.as_ref().is_some_and(|certificate| certificate.founder.as_str() == status.node.id)
}

/// Whether a new cluster should default to WireGuard: the node has a public address, no backend is configured, and
/// the kernel module is available. Without the module, the service later asks the operator to choose.
fn needs_wireguard(settings: &Settings) -> bool {
    let Ok(choice) = node_address(settings) else { return false };
    if settings.k3s.is_flannel_backend_explicit || !matches!(find_public_address(choice.ip), Ok(Some(_))) {
        return false;
    }
    let files = muster_host::probe_as(&Tree::new(Path::new("/")), Scope::Live).files;
    [files.builtin, files.loadable]
        .iter()
        .any(|names| names.yes().is_some_and(|names| names.contains("wireguard")))
}

/// Saves the flags for later boots, and keeps those saved earlier.
fn save_flags(flags: &[(&str, serde_json::Value)], verbose: bool) -> anyhow::Result<()> {
    fs::create_directory(Path::new("/etc/muster/conf.d"), 0o755)?;
    if flags.is_empty() {
        return Ok(());
    }
    let old = text::read(Path::new(SAVED_FLAGS_FILE), text::MAX_TEXT_BYTES)
        .with_context(|| format!("cannot read {SAVED_FLAGS_FILE}"))?;
    let old = old.unwrap_or_default();
    let new = kept::merge_settings(&old, flags)
        .with_context(|| format!("cannot change {SAVED_FLAGS_FILE}; nothing was changed"))?;
    if new != old {
        fs::write_atomic(Path::new(SAVED_FLAGS_FILE), new.as_bytes(), 0o644)?;
    }
    if verbose {
        println!("saved these flags in {SAVED_FLAGS_FILE}");
    }
    let others = kept::list_other_settings(&old, flags);
    if !others.is_empty() {
        println!("still in force from earlier calls: {}", others.join(", "));
    }
    Ok(())
}

fn install_binary(verbose: bool) -> anyhow::Result<()> {
    // A package's binary stays where it is: its unit calls it there.
    if std::env::current_exe().is_ok_and(|program| program == Path::new(PACKAGED_MUSTER)) {
        return Ok(());
    }
    let bytes = fs::read(Path::new("/proc/self/exe"))?.context("this binary cannot be read")?;
    if let Some(packaged) = find_packaged_binary()? {
        if fs::read(&packaged)?.as_deref() != Some(bytes.as_slice()) {
            println!(
                "the service runs {}, which its package installed, and not this binary. To upgrade Muster here, install the new package",
                packaged.display()
            );
        }
        return Ok(());
    }
    let target = program("muster");
    if fs::read(&target)?.as_deref() == Some(bytes.as_slice()) {
        return make_runnable(&target);
    }
    if let Some(directory) = target.parent() {
        fs::create_directory(directory, 0o755)?;
    }
    fs::write_atomic(&target, &bytes, 0o755)?;
    if verbose {
        println!("installed {}", target.display());
    }
    make_runnable(&target)
}

/// Fixes the binary's mode and SELinux label, which a moved file keeps from before. Everyone must be able to
/// execute it, because the service `muster-checks` does not run as root.
fn make_runnable(program: &Path) -> anyhow::Result<()> {
    let mode = fs::known_metadata(program).required("the binary is gone")?.mode();
    if mode & 0o777 != 0o755 && !muster_k3s::is_mounted_read_only(program) {
        fs::set_mode(program, 0o755)?;
    }
    runtime()?.block_on(RunBinary.relabel(program));
    Ok(())
}

/// The path of the packaged binary, if that is what `muster.service` runs.
fn find_packaged_binary() -> anyhow::Result<Option<PathBuf>> {
    for unit in ["/etc/systemd/system/muster.service", "/usr/lib/systemd/system/muster.service"] {
        if let Some(unit) = fs::read_text(Path::new(unit))? {
            return Ok(program_of(&unit)
                .map(PathBuf::from)
                .filter(|program| program == Path::new(PACKAGED_MUSTER)));
        }
    }
    Ok(None)
}

fn program_of(unit: &str) -> Option<&str> {
    let line = unit.lines().find_map(|line| line.trim().strip_prefix("ExecStart="))?;
    line.split_whitespace().next()
}

async fn start_service(status_file: &Path, verbose: bool) -> anyhow::Result<()> {
    let no_init_advice = "neither systemd nor OpenRC runs here: start `muster run` under your own supervisor";
    let init = systemd::detect().into_result()?.context(no_init_advice)?;
    let files: &[(&str, &str, u32)] = match init.kind() {
        // The second unit is only installed here, not enabled.
        InitKind::Systemd => &[
            ("/etc/systemd/system/muster.service", SYSTEMD_UNIT, 0o644),
            ("/etc/systemd/system/muster-leave.service", LEAVE_UNIT, 0o644),
        ],
        InitKind::OpenRc => &[("/etc/init.d/muster", OPENRC_SCRIPT, 0o755)],
    };
    // Keep a unit that an image or a package put in /usr/lib.
    let packaged =
        fs::known_there(Path::new("/usr/lib/systemd/system/muster.service")).into_result()?.is_some();
    let binary = program("muster").display().to_string();
    for (path, text, mode) in files {
        let text = text.replace(BINARY, &binary);
        if !packaged && fs::read_text(Path::new(path))?.as_deref() != Some(&*text) {
            fs::write_atomic(Path::new(path), text.as_bytes(), *mode)?;
            if verbose {
                println!("installed {path}");
            }
        }
    }
    init.reload().await?;
    init.enable("muster").await?;
    // Replace a running agent that has an older binary or configuration. This does not affect k3s.
    init.stop("muster", Duration::from_secs(30)).await?;
    // Delete the old process's status once it has stopped, so that it is not mistaken for the new one's.
    fs::remove(status_file)?;
    init.start("muster").await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_program_of_a_service_is_known_by_its_unit() {
        assert_eq!(program_of(SYSTEMD_UNIT), Some(BINARY));
        let packaged = SYSTEMD_UNIT.replace(BINARY, PACKAGED_MUSTER);
        assert_eq!(program_of(&packaged), Some(PACKAGED_MUSTER));
        assert_eq!(program_of("[Service]\nType=notify\n"), None);
    }
}
