//! A cluster with an audit policy, a skipped manifest and its own encryption provider is lost, and comes back whole.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::snapshots;
use super::stores::write_and_store;
use crate::audit::{LOG, POLICY};
use crate::bucket::{Bucket, Mood};
use crate::check::Checker;
use crate::conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::other_stores::{CEPH, OtherStore};
use crate::scenarios::context::Context;
use crate::scenarios::settings::revisions::config;
use crate::scenarios::{Scenario, quick};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "restore-hardened",
        "a restore from a store like Ceph keeps the owner's files, and each k3s first starts with the backup's flags",
        through_mock,
    )
    .long(),
    Scenario::new(
        "store-ceph",
        "three hardened servers return through Ceph's gateway: once by command, once by themselves",
        through_ceph,
    )
    .with_variable(CEPH)
    .nightly(),
];

const POLICY_FILE: &str = "/var/lib/rancher/k3s/server/audit.yaml";
const SKIP_FILE: &str = "/var/lib/rancher/k3s/server/manifests/local-storage.yaml.skip";
const PROVIDER_FILE: &str = "/etc/kubernetes/provider.yaml";
const PROVIDER: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n\
    - resources: [secrets]\n  providers:\n  - aescbc: {keys: [{name: own, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}\n  \
    - identity: {}\n";

type StoreSettings<'a> = &'a dyn Fn(&Context, &Host) -> Result<()>;

fn through_mock(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).off()?;
    let bucket = Bucket::open(&lab.net())?;
    bucket.feels(Mood::Ceph);
    let store = |ctx: &Context, host: &Host| snapshots::tells(ctx, host, &bucket, "ask");

    harden(ctx, &lab, &store)?;
    lose_machines(ctx, &lab, &store)?;
    bucket.ages(Duration::from_secs(400));
    order_restore(ctx, &lab.hosts[0])?;
    verify_return(ctx, &lab, 120)
}

fn through_ceph(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).off()?;
    let ceph = OtherStore::ceph(&lab.net())?;
    let asks = |_: &Context, host: &Host| ceph.configure(host);
    let restores = |_: &Context, host: &Host| {
        ceph.configure(host)?;
        host.write("/etc/muster/conf.d/71-restore.toml", "backup.restore = \"latest\"\n")
    };

    harden(ctx, &lab, &restores)?;
    lose_machines(ctx, &lab, &asks)?;
    order_restore(ctx, &lab.hosts[0])?;
    verify_return(ctx, &lab, 120)?;

    write_and_store(ctx, &lab.hosts[0])?;
    lose_machines(ctx, &lab, &restores)?;
    // Without a cloud, the heartbeat must be silent for five minutes.
    verify_return(ctx, &lab, 420)
}

/// What every machine gets at its first boot.
fn write_user_data(ctx: &Context, host: &Host, store: StoreSettings<'_>) -> Result<()> {
    store(ctx, host)?;
    write_arguments(ctx, host, &format!("audit-log-path={LOG},audit-policy-file={POLICY_FILE}"))?;
    host.write(POLICY_FILE, POLICY)?;
    host.write(SKIP_FILE, "")?;

    // The stand-in reads no policy. A real API server does not start without it.
    let check = format!("[Service]\nExecStartPre=/bin/ls {POLICY_FILE}\n");
    host.write("/etc/systemd/system/k3s.service.d/policy.conf", check)
}

fn write_arguments(ctx: &Context, host: &Host, arguments: &str) -> Result<()> {
    let own = conf::Conf { apiserver_args: Vec::new(), ..ctx.conf() };
    let (flags, list) = (quick(&own), Vec::from_iter(arguments.split(',')));
    host.write(conf::DROP_IN, format!("{flags}kube-apiserver-arg = {list:?}\n"))
}

/// Forms the cluster. New machines lack its provider, which they get only from the cluster's settings.
fn harden(ctx: &mut Context, lab: &Lab, store: StoreSettings<'_>) -> Result<()> {
    let arguments = format!(
        "audit-log-path={LOG},audit-policy-file={POLICY_FILE},encryption-provider-config={PROVIDER_FILE}"
    );
    for host in &lab.hosts {
        write_user_data(ctx, host, store)?;
        write_arguments(ctx, host, &arguments)?;
        host.write(PROVIDER_FILE, PROVIDER)?;
    }
    lab.start(&lab.hosts)?;
    ctx.formed(lab, &lab.hosts, lab.hosts.len(), 120)?;

    let server = &lab.hosts[0];
    server.shell("muster backup check")?;
    let line = format!("set k3s.server-config.kube-apiserver-arg {arguments} --no-rehearsal");
    config(ctx, server, "flag_seconds", &line, true)?;
    config(ctx, server, "file_seconds", &format!("put {PROVIDER_FILE} --no-rehearsal"), true)?;

    if lab.real {
        server.shell("kubectl create secret generic before --from-literal=a=b")?;
    }
    write_and_store(ctx, server)
}

fn lose_machines(ctx: &mut Context, lab: &Lab, store: StoreSettings<'_>) -> Result<()> {
    lab.hosts.iter().try_for_each(Host::power_cut)?;
    let (_, violations) = ctx.checker.take().context("nobody watches")?.finish();
    ensure!(violations.is_empty(), "{}", violations.join("; "));

    for host in &lab.hosts {
        host.wipe()?;
        write_user_data(ctx, host, store)?;
        // Records the flags of every start.
        let record = "[Service]\nExecStartPre=/bin/sh -c 'grep -c encryption-provider-config \
                      /etc/rancher/k3s/config.yaml >> /root/starts; true'\n";
        host.write("/etc/systemd/system/k3s.service.d/record.conf", record)?;
    }
    ctx.checker = Some(Checker::start(&lab.hosts));
    lab.start(&lab.hosts)
}

fn order_restore(ctx: &Context, host: &Host) -> Result<()> {
    ctx.says(host, "backups-found", 60)?;
    let done = host.inside(&["muster", "recover", "--from", "latest", "--yes"], ctx.limit(240))?;
    ensure!(done.success(), "{}{}", done.stdout, done.stderr);
    Ok(())
}

fn verify_return(ctx: &Context, lab: &Lab, seconds: u64) -> Result<()> {
    ctx.formed(lab, &lab.hosts, lab.hosts.len(), seconds)?;

    for host in &lab.hosts {
        host.shell(&format!("ls {POLICY_FILE} {SKIP_FILE} {PROVIDER_FILE}"))?;
        host.shell("kubectl get namespace default -o json | grep '\"before\"'")?;
        let starts = host.shell("cat /root/starts")?;
        ensure!(starts.lines().all(|count| count == "1"), "k3s has started without the provider: {starts}");
        if lab.real {
            host.shell("kubectl get secret before -o json | grep Yg==")?;
        }
    }
    Ok(())
}
