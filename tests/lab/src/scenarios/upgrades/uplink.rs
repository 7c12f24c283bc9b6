//! Machines take k3s and its image archive from the servers, so that a release crosses the uplink once.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::mixed;
use super::upgrade::{good, reaches};
use crate::conf::K3S_SOURCE;
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::{add, role};
use crate::setup::layer::{k3s_names, sha256};
use crate::shelf::{Files, Shelf};

const NO_IMAGES: &str = "its archives hold no images";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "uplink-down",
        "new machines without k3s take it from the server, and never ask the mirror",
        grow,
    ),
    Scenario::new(
        "uplink-once",
        "four machines upgrade and a fifth joins; the mirror sends k3s and its archive once",
        |ctx| upgrade(ctx, Case::Mirror),
    )
    .long()
    .stand_in_only(NO_IMAGES),
    Scenario::new("uplink-none", "as uplink-once, with the files on one server and no mirror", |ctx| {
        upgrade(ctx, Case::AirGap)
    })
    .long()
    .stand_in_only(NO_IMAGES),
    Scenario::new(
        "uplink-mixed",
        "as uplink-once, with a rehearsal; one server runs the released program",
        |ctx| upgrade(ctx, Case::Mixed),
    )
    .long()
    .stand_in_only(NO_IMAGES)
    .with_released(mixed::PREVIOUS),
];

const SETTINGS: &str = "/etc/muster/conf.d/70-sources.toml";
const IMAGES: &str = "/var/lib/rancher/k3s/agent/images";
const LOCAL_SOURCE: &str = "/opt/next";
/// The mirror has no TLS, so the hosts need the checksums on their disks.
const CHECKSUMS: &str = "/opt/checksums";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Mirror,
    AirGap,
    Mixed,
}

fn grow(ctx: &mut Context) -> Result<()> {
    let mut lab = ctx.cluster().up()?;
    let mirror = Shelf::open(&lab.net(), Files::new())?;
    let sum = sha256(&ctx.binaries.k3s)?;
    let settings = format!(
        "role = \"agent\"\nseeds = [\"{}\"]\n[k3s]\nsources = [\"{}\"]\n",
        lab.hosts[0].address(),
        mirror.url
    );

    // The first knows no checksum. The others could use the mirror, and are more than the server takes at once.
    add(ctx, &mut lab, 2)?.write(SETTINGS, &settings)?;
    if !ctx.binaries.real {
        for index in 3..=4 {
            add(ctx, &mut lab, index)?.write(SETTINGS, format!("{settings}sha256 = \"{sum}\"\n"))?;
        }
    }
    lab.start(&lab.hosts[1..])?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    for host in &lab.hosts {
        ensure!(sha256(&host.path("/usr/local/bin/k3s"))? == sum, "{} has another k3s", host.name);
    }
    ensure!(mirror.asked().is_empty(), "the mirror was asked for {:?}", mirror.asked());
    Ok(())
}

fn name_archive() -> String {
    k3s_names().1.replace("sha256sum", "k3s-airgap-images").replace(".txt", ".tar")
}

/// Writes the next release's binary and archive, and returns the text of their checksum file.
fn write_release(ctx: &Context, directory: &Path) -> Result<String> {
    let mut program = fs::read(&ctx.binaries.k3s)?;
    program.extend(format!("\nk3s-standin release {}\n", good(ctx)).bytes());

    let write = |name: &str, content: &[u8]| {
        fs::write(directory.join(name), content)?;
        anyhow::Ok(format!("{}  {name}\n", sha256(&directory.join(name))?))
    };
    Ok(write(k3s_names().0, &program)? + &write(&name_archive(), b"new images")?)
}

fn upgrade(ctx: &mut Context, case: Case) -> Result<()> {
    let release = good(ctx);
    let archive = name_archive();
    let names = [k3s_names().0, &archive];
    let site = tempfile::tempdir()?;
    let sums = write_release(ctx, site.path())?;

    let mut lab = ctx.cluster().servers(3).agents(1).off()?;
    let mirror = Shelf::open(
        &lab.net(),
        names.map(|name| (format!("/{release}/{name}"), site.path().join(name))).into(),
    )?;
    let first_sum = sha256(&ctx.binaries.k3s)?;
    let sources = match case {
        Case::AirGap => format!("sources = {:?}", [K3S_SOURCE, LOCAL_SOURCE]),
        Case::Mirror | Case::Mixed => {
            format!("sources = {:?}\nchecksums = {CHECKSUMS:?}", [K3S_SOURCE, &mirror.url])
        }
    };
    let prepare = |host: &Host, sums: &str| {
        let role = if host.index <= 3 { "auto" } else { "agent" };
        host.write(SETTINGS, format!("role = {role:?}\n[k3s]\n{sources}\n"))?;
        host.write(CHECKSUMS, sums)?;
        host.write(&format!("{IMAGES}/{archive}"), "old images")
    };

    lab.hosts.iter().try_for_each(|host| prepare(host, &first_sum))?;
    if case == Case::Mixed {
        lab.hosts[2].write_mode(
            "/usr/local/bin/muster",
            fs::read(mixed::find_released(mixed::PREVIOUS)?)?,
            0o755,
        )?;
    }
    lab.start(&lab.hosts)?;
    ctx.formed(&lab, &lab.hosts, 3, 90)?;

    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?;
    lab.hosts.iter().try_for_each(|host| host.write(CHECKSUMS, &sums))?;
    if case == Case::AirGap {
        server.write(&format!("{LOCAL_SOURCE}/{}", k3s_names().1), &sums)?;
        write_release(ctx, &server.path(LOCAL_SOURCE))?;
    }
    let outdated = format!("{IMAGES}/muster-v1.30.0+k3s1-{archive}");
    server.write(&outdated, "images of an earlier upgrade")?;
    let rehearsal = if case == Case::Mixed { "" } else { "--no-rehearsal" };
    server.shell(&format!("muster upgrade k3s {release} {rehearsal}"))?;
    reaches(ctx, &lab, &release, 400)?;
    ensure!(server.read(&outdated).is_none(), "an archive that no release needs has stayed");

    let newcomer = add(ctx, &mut lab, 5)?;
    prepare(&newcomer, &sums)?;
    newcomer.start()?;
    reaches(ctx, &lab, &release, 120)?;

    for host in &lab.hosts {
        let staged = host.read(&format!("{IMAGES}/muster-{release}-{archive}"));
        ensure!(staged.as_deref() == Some(b"new images"), "{} lacks the new archive", host.name);
    }

    let copies = match case {
        Case::AirGap => 0,
        Case::Mirror | Case::Mixed => 1,
    };
    let asked = mirror.asked();
    ensure!(asked.len() == copies * names.len(), "the mirror was asked for {asked:?}");
    ctx.fact("downloads", asked);
    Ok(())
}
