//! The options that choose the programs for the hosts.

use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use clap::Args;
use muster_core::types::Sha256;

use crate::setup::binaries::{self, Binaries, Profile, Release};
use crate::setup::download::{self, Downloaded};
use crate::setup::{Tell, images, packages, rootfs};
use crate::{add_ons, paths};

/// The value of `--k3s` that asks for the stand-in.
const STAND_IN: &str = "stand-in";
/// A download is announced after this time. It is longer than Muster waits for a connection, so that the
/// first line of a machine without internet is the one about the stand-in.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(11);

/// What goes into the hosts.
#[derive(Debug, Clone, Args)]
pub(super) struct Source {
    /// A k3s program, the URL of a mirror of k3s's releases, or `stand-in`. Without it, `up` and `life` download
    /// Muster's default release, and the other commands use the stand-in.
    #[arg(long, env = "MUSTER_LAB_K3S", value_name = "PATH|URL")]
    k3s: Option<String>,
    /// The checksum of a download, for a mirror with its own build of the release.
    #[arg(long, value_name = "HEX", value_parser = parse_sha256)]
    k3s_sha256: Option<String>,
    /// A later release of a real k3s, for upgrades.
    #[arg(long, env = "MUSTER_LAB_NEXT_K3S", value_name = "PATH")]
    next_k3s: Option<PathBuf>,
    /// A directory with image archives of k3s's add-ons. An add-on without its image is off. Without the option,
    /// the archive of the release is used: it is downloaded, or lies next to the program.
    #[arg(long, env = "MUSTER_LAB_IMAGES", value_name = "DIR")]
    images: Option<PathBuf>,
    /// A `muster` binary instead of the one that is built here.
    #[arg(long, value_name = "PATH")]
    muster: Option<PathBuf>,
    /// How `muster` is built.
    #[arg(long, value_enum, default_value = "lab")]
    profile: Profile,
}

/// The k3s that the options select.
#[derive(Debug)]
pub(super) enum K3s {
    Program(PathBuf),
    StandIn,
    /// The download failed, for this reason.
    Unavailable(String),
}

impl K3s {
    /// The program; none means the stand-in.
    pub(super) fn program(self) -> Option<PathBuf> {
        match self {
            Self::Program(program) => Some(program),
            Self::StandIn | Self::Unavailable(_) => None,
        }
    }
}

fn parse_sha256(text: &str) -> Result<String, &'static str> {
    Sha256::parse(text).map(|_| text.to_owned()).ok_or("a SHA-256 has 64 hexadecimal digits")
}

impl Source {
    fn named(&self) -> Option<&str> {
        self.k3s.as_deref().filter(|word| !word.is_empty())
    }

    /// The k3s that was named, or else Muster's default release.
    pub(super) fn real_k3s(&self, tell: Tell) -> Result<K3s> {
        let mirror = match self.named() {
            Some(STAND_IN) => return Ok(K3s::StandIn),
            Some(path) if !path.contains("://") => return Ok(K3s::Program(path.into())),
            mirror => mirror,
        };
        let settings = download::settings(mirror, self.k3s_sha256.as_deref())?;
        let (finished, waiting) = channel::<()>();
        let announcement = format!("k3s: downloading {} into {} (once)", settings.version, paths::CACHE);
        let downloaded = std::thread::scope(|scope| {
            scope.spawn(move || {
                if waiting.recv_timeout(ANNOUNCEMENT_DELAY) == Err(RecvTimeoutError::Timeout) {
                    tell(&announcement);
                }
            });
            let downloaded = download::fetch(&settings, Path::new(paths::CACHE));
            if let (Ok(Downloaded::Program(program)), None) = (&downloaded, &self.images)
                && let Err(error) = download::fetch_images(&settings, program)
            {
                tell(&format!("k3s: its images could not be downloaded: {error:#}"));
            }
            drop(finished);
            downloaded
        });
        Ok(match downloaded? {
            Downloaded::Program(program) => K3s::Program(program),
            Downloaded::Unavailable(why) => K3s::Unavailable(why),
        })
    }

    /// Prepares this machine: packages, then binaries and the root file system at once. Without `k3s` it
    /// builds the stand-in.
    pub(super) fn prepare_with(&self, k3s: Option<PathBuf>, tell: Tell) -> Result<(Binaries, PathBuf)> {
        packages::ensure(tell)?;
        let (mut binaries, rootfs) = std::thread::scope(|scope| {
            let rootfs = scope.spawn(|| rootfs::ensure(tell));
            let binaries = binaries::build(self.profile, self.muster.clone(), k3s, tell);
            let rootfs = rootfs.join().map_err(|_| anyhow!("the thread of the root file system panicked"))?;
            Ok::<_, anyhow::Error>((binaries?, rootfs?))
        })?;
        if let Some(program) = self.next_k3s.clone().filter(|_| binaries.real) {
            let next = Release::of(program)?;
            ensure!(
                next.real && next.version != binaries.version,
                "--next-k3s needs a real k3s of a later release than {}",
                binaries.version
            );
            binaries.next = Some(next);
        }
        if binaries.real {
            binaries.images = self.images_for(&binaries)?;
            packages::also(&[("zstd", "zstd")], tell)?;
            binaries.add_ons = add_ons::find_in(&binaries.images)?;
        }
        Ok((binaries, rootfs))
    }

    /// The archives for the add-ons. Each release names other images, so each needs its archive.
    fn images_for(&self, binaries: &Binaries) -> Result<Vec<PathBuf>> {
        if let Some(directory) = &self.images {
            let archives = images::in_directory(directory)?;
            ensure!(!archives.is_empty(), "{} has no image archive, such as images.tar", directory.display());
            return Ok(archives);
        }
        let programs = binaries.next.iter().map(|next| &next.program).chain([&binaries.k3s]);
        let each = programs.map(|program| images::next_to(program)).collect::<Result<Vec<_>>>()?;
        Ok(if each.iter().any(Vec::is_empty) { Vec::new() } else { each.concat() })
    }
}

/// Prepares this machine for tests and measurements. They use the stand-in unless a k3s is named, and never
/// fall back to it.
pub(super) fn prepare(source: &Source, tell: Tell) -> Result<(Binaries, PathBuf)> {
    let k3s = if source.named().is_some() { source.real_k3s(tell)? } else { K3s::StandIn };
    if let K3s::Unavailable(why) = &k3s {
        bail!("k3s could not be downloaded: {why}");
    }
    source.prepare_with(k3s.program(), tell)
}
