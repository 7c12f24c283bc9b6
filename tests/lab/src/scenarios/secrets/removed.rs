//! `muster remove` revokes a machine that keeps running, and one that is off.

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use super::lockout::has_rights;
use crate::host::Host;
use crate::probe;
use crate::scenarios::context::Context;

fn back_up(server: &Host) -> Result<String> {
    let backup: Value = serde_json::from_str(&server.shell("muster backup now --output json")?)?;
    Ok(backup["id"].as_str().context("the backup has no name")?.to_owned())
}

fn has_backup(host: &Host, id: &str) -> bool {
    host.shell(&format!("ls /var/lib/muster/backups/{id}*")).is_ok()
}

/// The HTTP status of a request for the cluster's settings.
fn ask_for_settings(host: &Host, server: &Host) -> Result<String> {
    let url = format!("http://{}:7846/revisions", server.address());
    Ok(host.shell(&format!("curl -s -m 5 -o /dev/null -w '%{{http_code}}' {url}"))?.trim().to_owned())
}

fn has_token(host: &Host, token: &str) -> bool {
    host.shell("muster token show").is_ok_and(|own| own == token)
}

fn remove(ctx: &mut Context, server: &Host, name: &str) -> Result<()> {
    let done = server.inside(&["muster", "remove", name, "--yes"], ctx.limit(120))?;
    let said = format!("{}{}", done.stdout, done.stderr);
    ensure!(done.success() && said.contains("is revoked:") && said.contains("muster token rotate"), "{said}");
    ctx.fact(&format!("remove {name}"), said);
    Ok(())
}

/// While its API does not answer, a server has only its file. If that is damaged, any caller may be a removed machine.
fn damage_record(ctx: &Context, server: &Host, member: &Host, removed: &Host) -> Result<()> {
    let await_status = |host: &Host, wanted: &str| {
        ctx.until(&format!("{} gets {wanted}", host.name), 60, || {
            Ok(ask_for_settings(host, server).ok().filter(|status| status == wanted))
        })
    };
    server.shell(
        "set -e; systemctl kill --signal STOP k3s
         echo damaged >/var/lib/muster/removed-machines.json; systemctl restart muster",
    )?;
    ctx.reports_file(server, "removed-machines.json")?;
    ctx.throughout(10, || {
        ensure!(ask_for_settings(removed, server)? == "503", "the server answers without its record");
        Ok(())
    })?;

    server.shell("systemctl kill --signal CONT k3s")?;
    await_status(member, "200")?;
    await_status(removed, "403").map(drop)
}

pub(super) fn gets_nothing(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(1).agents(2).up()?;
    let is_server = |host: &&Host| host.status().is_some_and(|status| status.node.role == "server");
    let (servers, agents): (Vec<&Host>, Vec<&Host>) = lab.hosts.iter().partition(is_server);
    let (&[server], &[running, off]) = (&servers[..], &agents[..]) else { bail!("one server, two agents") };
    server.shell("muster config set backup.every-min 120 --yes")?;
    let early = back_up(server)?;
    ctx.until("a member copies the backup", 90, || Ok(has_backup(running, &early).then_some(())))?;
    ensure!(ask_for_settings(running, server)? == "200", "a member gets no settings");

    remove(ctx, server, &running.name)?;
    off.power_cut()?;
    ctx.until("the other agent is not Ready", 120, || {
        Ok((probe::nodes(server)?.get(&off.name) == Some(&false)).then_some(()))
    })?;
    remove(ctx, server, &off.name)?;
    let refusal = running.refuses("muster leave --cancel")?;
    ensure!(refusal.contains("--cancel"), "{refusal}");

    // The backup is from before both removals.
    let restored =
        server.inside(&["muster", "recover", "--from", &early, "--yes", "--wait"], ctx.limit(300))?;
    ensure!(restored.success(), "{}{}", restored.stdout, restored.stderr);
    ctx.until("the record is complete again", 60, || {
        let record = server.shell("kubectl -n kube-system get configmap muster-removed -o json");
        Ok(record.ok().filter(|record| record.contains(&running.name) && record.contains(&off.name)))
    })?;
    off.start()?;
    ctx.says(off, "left-cluster", 120)?;

    let later = back_up(server)?;
    ctx.throughout(15, || {
        for host in [running, off] {
            ensure!(!has_backup(host, &later), "{} has a later backup", host.name);
            ensure!(ask_for_settings(host, server)? == "403", "{} gets the settings", host.name);
        }
        Ok(())
    })?;

    server.shell(&format!("muster remove {} --cancel", off.name))?;
    ctx.until("the machine may return", 20, || Ok(off.shell("muster leave --cancel").ok()))?;
    ctx.until("it is Ready again", 120, || {
        Ok((probe::nodes(server)?.get(&off.name) == Some(&true)).then_some(()))
    })?;

    damage_record(ctx, server, off, running)?;

    // Until the rotation, the token on its disk makes it an administrator.
    let kubeconfig =
        format!("muster kubeconfig --server {} --token-file /etc/muster/token", server.address());
    running.shell(&format!("{kubeconfig} >/root/admin.yaml"))?;
    ensure!(has_rights(running, server, "admin.yaml")?, "the token gives no rights to begin with");

    let rotated = server.inside(&["muster", "token", "rotate", "--keep-passwords"], ctx.limit(150))?;
    ensure!(rotated.success(), "{}", rotated.stderr);
    ctx.until("the machine that returned has the new token", 30, || {
        Ok(has_token(off, &rotated.stdout).then_some(()))
    })?;
    // It asks every two seconds.
    ctx.throughout(15, || {
        ensure!(!has_token(running, &rotated.stdout), "the removed machine has the new token");
        Ok(())
    })?;
    ensure!(!has_rights(running, server, "admin.yaml")?, "its kubeconfig outlasts the rotation");
    running.refuses(&kubeconfig).map(drop)
}
