//! Three servers and two agents with a site, made by Muster or by hand. Both have two pods each of Traefik and
//! CoreDNS, and a pod of the site on every machine.

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;

use crate::bench::group::Side;
use crate::bench::{boot, oracle};
use crate::conf::Conf;
use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Context;
use crate::site::{self, HealthCheck, Visitor};
use crate::{pods, wait};

pub(super) const ADDRESS: &str = "10.77.0.100";
const UNUSED_ADD_ONS: [&str; 2] = ["local-storage", "metrics-server"];
const POLL_INTERVAL: Duration = Duration::from_secs(3);

pub(super) struct Cluster {
    pub lab: Lab,
    pub visitor: Visitor,
    side: Side,
    limit: Duration,
}

impl Cluster {
    pub fn form(ctx: &mut Context, side: Side) -> Result<Self> {
        let lab = match side {
            Side::Muster => form_with_muster(ctx)?,
            Side::Baseline => form_by_hand(ctx)?,
        };
        let mut objects = site::build_objects();
        objects[0]["spec"]["replicas"] = json!(lab.hosts.len());
        pods::apply(&lab.hosts[0], &objects)?;

        let visitor = Visitor::start(&lab.net(), Some(ADDRESS), HealthCheck::Connect)?;
        let cluster = Self { lab, visitor, side, limit: ctx.limit(120) };
        if side == Side::Baseline {
            wait::until("the add-ons have two pods", cluster.limit, POLL_INTERVAL, || {
                Ok(cluster.kubectl("-n kube-system scale --replicas 2 deploy/coredns deploy/traefik").ok())
            })?;
        }
        cluster.settle()?;
        Ok(cluster)
    }

    pub fn servers(&self) -> &[Host] {
        &self.lab.hosts[..3]
    }

    pub fn agent(&self) -> &Host {
        &self.lab.hosts[3]
    }

    pub fn worker(&self) -> &Host {
        &self.lab.hosts[4]
    }

    pub fn kubectl(&self, arguments: &str) -> Result<String> {
        self.lab.hosts[0].shell(&format!("k3s kubectl --request-timeout 10s {arguments}"))
    }

    pub fn power_on(&self, host: &Host) -> Result<()> {
        host.start()?;
        host.booted(self.limit)?;
        if self.side == Side::Baseline {
            start_by_hand(host)?;
        }
        self.settle()
    }

    /// Waits until all pods are ready, and the site answers.
    pub fn settle(&self) -> Result<()> {
        let mut whole_since = Instant::now();
        wait::until("all pods are ready, and the site answers", self.limit, POLL_INTERVAL, || {
            if !site::is_redundant(&self.lab.hosts[0]).unwrap_or(false) {
                whole_since = Instant::now();
            }
            Ok((whole_since.elapsed() > site::QUIET_TIME && self.visitor.is_served()).then_some(()))
        })
    }
}

fn form_with_muster(ctx: &mut Context) -> Result<Lab> {
    let configure = |host: &Host| {
        let role = if host.index == 5 { "agent" } else { "auto" };
        let text = format!("role = \"{role}\"\napi.floating-address = \"{ADDRESS}\"\n");
        host.write("/etc/muster/conf.d/60-site.toml", text)
    };
    let choose_add_ons = |conf: &mut Conf| conf.disable = UNUSED_ADD_ONS.map(str::to_owned).into();
    let plan = ctx.cluster().servers(3).agents(2).default_waits().with_add_ons().unwatched();
    let lab = plan.configure(choose_add_ons).each(configure).off()?;

    let (servers, agents) = lab.hosts.split_at(3);
    lab.start(servers)?;
    ctx.formed(&lab, servers, 3, 120)?;
    lab.start(agents)?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    Ok(lab)
}

fn form_by_hand(ctx: &mut Context) -> Result<Lab> {
    let lab =
        ctx.cluster().servers(3).agents(2).without_muster().with_k3s().with_add_ons().unwatched().off()?;
    let (servers, agents) = lab.hosts.split_at(3);
    for server in servers {
        server
            .write("/etc/rancher/k3s/config.yaml.d/50-site.yaml", format!("disable: {UNUSED_ADD_ONS:?}\n"))?;
    }
    boot(&lab)?;
    oracle::form(&lab.part(servers), ctx.limit(180))?;

    // The default timing. A server that returns leaves the address where it is, as with Muster.
    let keepalived = format!(
        "vrrp_instance site {{\n interface host0\n virtual_router_id 101\n nopreempt\n\
         \x20virtual_ipaddress {{\n  {ADDRESS}/32\n }}\n}}\n"
    );
    for server in servers {
        server.write("/etc/keepalived/keepalived.conf", &keepalived)?;
    }
    for agent in agents {
        oracle::install_service(&lab, agent, &servers[0], "agent")?;
    }
    lab.hosts.iter().try_for_each(start_by_hand)?;
    for agent in agents {
        let is_ready = format!("k3s kubectl wait --timeout 5s --for condition=Ready node/{}", agent.name);
        wait::until(&is_ready, ctx.limit(60), POLL_INTERVAL, || Ok(servers[0].shell(&is_ready).ok()))?;
    }
    Ok(lab)
}

/// Keepalived's unit starts only where it has a configuration.
fn start_by_hand(host: &Host) -> Result<()> {
    host.shell("systemctl daemon-reload && systemctl start --no-block k3s keepalived").map(drop)
}
