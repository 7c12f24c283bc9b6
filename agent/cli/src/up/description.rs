//! `muster up --settings`: installs a description (a TOML file with the cluster's settings and a list of files) on
//! this machine, as the output of `muster user-data` would.

use std::path::Path;

use muster_client::cli::context::{Invocation, require_root};
use muster_config::description::{Description, RECORD_FILE, SETTINGS_DROP_IN};
use muster_config::files::file_kinds::FileKind;
use muster_sys::edge::fs;

pub(crate) fn install(ctx: &Invocation, file: Option<&Path>) -> anyhow::Result<()> {
    let Some(file) = file else { return Ok(()) };
    require_root("muster up installs a service")?;
    let description = Description::read(file)?;

    // A member is left unchanged, because a script that repeats the command would make it differ from its cluster.
    if ctx.read_ledger().is_ok_and(|record| record.certificate.is_some()) {
        let file = file.display();
        eprintln!(
            "This machine is in a cluster, so {file} is not installed. To apply it: muster config apply {file}"
        );
        return Ok(());
    }
    description.refuse_masks()?;
    description.check_files()?;

    for file in &description.files {
        // Skip a static pod for servers, because this machine may become an agent and still run it.
        if file.name.as_deref().and_then(FileKind::of) == Some(FileKind::ServerPod) {
            eprintln!(
                "{} is only for servers. Run muster config apply once the cluster exists.",
                file.source
            );
            continue;
        }
        write(&file.path, &file.text, 0o600)?;
    }
    write(Path::new(RECORD_FILE), &description.render_record(), 0o644)?;
    write(
        Path::new(SETTINGS_DROP_IN),
        &description.settings,
        if description.has_secrets() { 0o600 } else { 0o644 },
    )
}

fn write(path: &Path, text: &str, mode: u32) -> anyhow::Result<()> {
    fs::create_directory(fs::directory_of(path), 0o755)?;
    Ok(fs::write_atomic(path, text.as_bytes(), mode)?)
}
