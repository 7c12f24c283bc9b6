//! Three running machines replace all three servers, while a client writes through each of the six.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::api::{Api, Write};
use super::{Figures, Side, add_to_cloud, is_server};
use crate::bench::{EVERY, boot, oracle, whole};
use crate::cloud::{Cloud, Lifecycle};
use crate::host::Host;
use crate::lab::{Lab, all};
use crate::probe;
use crate::scenarios::Context;

/// The clients keep writing after the old servers are off, to notice an election that this causes.
const AFTERMATH_SECONDS: u64 = 12;
/// etcd refuses changes of its members for 5 s after a join.
const SETTLE_SECONDS: u64 = 15;

struct Replacement {
    lab: Lab,
    old: Vec<Host>,
    new: Vec<Host>,
    /// The baseline has none.
    cloud: Option<Cloud>,
}

pub(super) fn measure(ctx: &mut Context, side: Side, figures: &mut Figures) -> Result<()> {
    let group = match side {
        Side::Baseline => Replacement::form_by_hand(ctx)?,
        Side::Muster => Replacement::form_by_muster(ctx)?,
    };
    ctx.throughout(SETTLE_SECONDS, || Ok(()))?;

    let api = Api::new(group.lab.net(), &group.old[0])?;
    let written = api.write_during(&group.lab.hosts, || group.replace_servers(ctx))?;
    group.verify_result(ctx, &api, &written.writes)?;

    figures.record("servers_replaced_seconds", side, written.outcome.as_secs_f64());
    figures.record("write_gap_seconds", side, written.longest_gap.as_secs_f64());
    Ok(())
}

impl Replacement {
    fn form_by_muster(ctx: &mut Context) -> Result<Self> {
        let lab = ctx.cluster().servers(3).agents(3).default_waits().unwatched().off()?;
        let cloud = Cloud::open(&lab.net())?;
        cloud.account().has_hooks = true;
        for host in &lab.hosts {
            add_to_cloud(&cloud, host, "servers")?;
        }

        lab.start(&lab.hosts)?;
        ctx.formed(&lab, &lab.hosts, 3, 120)?;
        let (old, new) = lab.hosts.iter().cloned().partition(is_server);
        Ok(Self { lab, old, new, cloud: Some(cloud) })
    }

    fn form_by_hand(ctx: &mut Context) -> Result<Self> {
        let lab = ctx.cluster().servers(3).agents(3).without_muster().with_k3s().unwatched().off()?;
        let old = lab.hosts[..3].to_vec();
        let new = lab.hosts[3..].to_vec();
        boot(&lab)?;
        oracle::form(&lab.part(&old), ctx.limit(180))?;

        all(&new, |host| {
            oracle::install_service(&lab, host, &old[0], "server")?;
            // Muster's spares have unpacked k3s, too.
            if lab.real {
                host.shell("k3s kubectl version --client")?;
            }
            host.shell("systemctl daemon-reload").map(drop)
        })?;
        Ok(Self { lab, old, new, cloud: None })
    }

    /// Returns the time from the notice until the last old server may go.
    fn replace_servers(&self, ctx: &Context) -> Result<Duration> {
        let began = Instant::now();
        match &self.cloud {
            Some(cloud) => self.await_hooks(ctx, cloud)?,
            None => self.run_script(ctx)?,
        }
        let taken = began.elapsed();

        all(&self.old, Host::power_cut)?;
        ctx.throughout(AFTERMATH_SECONDS, || Ok(()))?;
        Ok(taken)
    }

    fn await_hooks(&self, ctx: &Context, cloud: &Cloud) -> Result<()> {
        for host in &self.old {
            cloud.account().set_state(usize::from(host.index) - 1, Lifecycle::Held);
        }

        ctx.until_every(EVERY, "every old server completes its hook", 300, || {
            let account = cloud.account();
            ensure!(account.violations.is_empty(), "{:?}", account.violations);
            Ok(account.instances.iter().all(|one| one.state != Lifecycle::Held).then_some(()))
        })
    }

    /// Joins one learner at a time, moves etcd's leader, and removes the old members without waiting for k3s.
    fn run_script(&self, ctx: &Context) -> Result<()> {
        for host in &self.new {
            host.shell("systemctl start --no-block k3s.service")?;
            ctx.until_every(EVERY, "the next server votes", 120, || {
                let voters = probe::members(&self.old[0]).unwrap_or_default().voting_nodes();
                Ok(voters.contains(&host.name).then_some(()))
            })?;
        }
        whole(&self.lab.hosts, ctx.limit(120))?;

        let heir = &self.new[0];
        let list = call_etcd(ctx, heir, "cluster/member/list", &json!({}))?;
        let find_id = |host: &Host| {
            let prefix = format!("{}-", host.name);
            let mut members = list["members"].as_array().into_iter().flatten();
            let member =
                members.find(|one| one["name"].as_str().is_some_and(|name| name.starts_with(&prefix)));
            member.map(|member| &member["ID"]).context("a server is no member of etcd")
        };

        if let Some(leader) = self.old.iter().find(|host| probe::leads(host)) {
            call_etcd(
                ctx,
                leader,
                "maintenance/transfer-leadership",
                &json!({ "targetID": find_id(heir)? }),
            )?;
        }
        for host in &self.old {
            call_etcd(ctx, heir, "cluster/member/remove", &json!({ "ID": find_id(host)? }))?;
            host.shell("systemctl stop --no-block k3s.service")?;
        }
        Ok(())
    }

    fn verify_result(&self, ctx: &Context, api: &Api, writes: &[Write]) -> Result<()> {
        let mut voters = probe::members(&self.new[0])?.voting_nodes();
        voters.sort();
        ensure!(voters.iter().eq(self.new.iter().map(|host| &host.name)), "the voters are {voters:?}");

        let stored =
            ctx.until("a new server answers", 30, || Ok(api.list(&self.new[0], "configmaps").ok()))?;
        let names: HashSet<&str> = stored.iter().filter_map(|one| one["metadata"]["name"].as_str()).collect();
        let lost = writes.iter().filter(|write| !names.contains(&*write.name)).count();
        ensure!(!writes.is_empty() && lost == 0, "{lost} of {} acknowledged writes are lost", writes.len());
        Ok(())
    }
}

/// Repeats a request until etcd accepts it. Its port for HTTP depends on its version.
fn call_etcd(ctx: &Context, host: &Host, path: &str, body: &Value) -> Result<Value> {
    let line = format!(
        "cd /var/lib/rancher/k3s/server/tls/etcd; for port in 2382 2379; do curl -fsS -m 10 --cacert server-ca.crt \
         --cert client.crt --key client.key -d '{body}' https://127.0.0.1:$port/v3/{path} && exit; done"
    );
    let answer =
        ctx.until_every(EVERY, &format!("etcd accepts {path}"), 30, || Ok(host.shell(&line).ok()))?;
    Ok(serde_json::from_str(&answer)?)
}
