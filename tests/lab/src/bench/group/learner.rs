//! Measures the gain of restarting a stalled learner. On both sides, a script forms three servers in Muster's order.
//!
//! etcd's learner waits 15 s if the entry that publishes its name arrives inside a snapshot.

use std::time::Instant;

use anyhow::Result;
use serde_json::Value;

use super::api::Api;
use super::{Figures, Side};
use crate::bench::{EVERY, boot, oracle, whole};
use crate::host::Host;
use crate::lab::all;
use crate::scenarios::Context;

pub(super) fn measure(ctx: &mut Context, side: Side, figures: &mut Figures) -> Result<()> {
    let lab = ctx.cluster().servers(3).without_muster().with_k3s().unwatched().off()?;
    let (first, joiners) = lab.hosts.split_at(1);
    boot(&lab)?;
    // Muster's machines unpack k3s while they wait.
    all(joiners, |host| host.shell("k3s kubectl version --client").map(drop))?;

    let began = Instant::now();
    oracle::form(&lab.part(first), ctx.limit(60))?;
    all(joiners, |host| oracle::install_service(&lab, host, &first[0], "server"))?;

    let written = Api::new(lab.net(), &first[0])?.write_during(first, || {
        start_k3s(&joiners[0])?;
        for (index, host) in joiners.iter().enumerate() {
            await_member(ctx, host)?;
            joiners.get(index + 1).map_or(Ok(()), start_k3s)?;

            let is_stalled = detect_stall(host)?;
            (figures.tell)(&format!("{} is stalled: {is_stalled}", host.name));
            if is_stalled && side == Side::Muster {
                host.shell("systemctl kill --kill-whom=main --signal=KILL k3s && systemctl stop k3s")?;
                start_k3s(host)?;
            }
            promote_member(ctx, host)?;
        }
        whole(&lab.hosts, ctx.limit(60))?;
        Ok(began.elapsed())
    })?;

    figures.record("learner_restart_seconds", side, written.outcome.as_secs_f64());
    figures.record("learner_write_gap_seconds", side, written.longest_gap.as_secs_f64());
    Ok(())
}

fn start_k3s(host: &Host) -> Result<()> {
    host.shell("systemctl start --no-block k3s.service").map(drop)
}

fn ask_own_etcd(host: &Host, method: &str, path: &str) -> Result<String> {
    host.shell(&format!(
        "cd /var/lib/rancher/k3s/server/tls/etcd && curl -fsS --http1.1 -m 2 -X {method} --cacert peer-ca.crt \
         --cert peer-server-client.crt --key peer-server-client.key https://127.0.0.1:2380/{path}"
    ))
}

/// Waits until the host's own etcd lists it by name.
fn await_member(ctx: &Context, host: &Host) -> Result<Value> {
    ctx.until_every(2 * EVERY, "the new member has its name", 30, || {
        let Ok(list) = ask_own_etcd(host, "GET", "members") else { return Ok(None) };
        let members: Vec<Value> = serde_json::from_str(&list).unwrap_or_default();
        let is_own =
            |member: &Value| member["name"].as_str().is_some_and(|name| name.starts_with(&host.name));
        Ok(members.into_iter().find(|member| is_own(member) && member["clientURLs"].is_array()))
    })
}

fn detect_stall(host: &Host) -> Result<bool> {
    std::thread::sleep(3 * EVERY);
    Ok(!host.journal(Some("k3s.service"), &[])?.contains("published local member"))
}

fn promote_member(ctx: &Context, host: &Host) -> Result<()> {
    ctx.until_every(EVERY, "the learner votes", 30, || {
        let member = await_member(ctx, host)?;
        let path = format!("members/promote/{}", member["id"]);
        Ok((member["isLearner"] != true || ask_own_etcd(host, "POST", &path).is_ok()).then_some(()))
    })
}
