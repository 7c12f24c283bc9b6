//! A worker boots and runs a pod, and is then terminated. Both sides use the same server. The baseline's worker
//! has only k3s and is not in the cloud's group, so only Kubernetes notices its end.

use std::os::unix::fs::symlink;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::api::Api;
use super::{Figures, Side, add_to_cloud};
use crate::bench::{EVERY, oracle};
use crate::cloud::{Cloud, Lifecycle};
use crate::host::Host;
use crate::lab::Lab;
use crate::pods::{self, POD_PORT};
use crate::scenarios::Context;
use crate::wire;

const ENABLED_UNITS: &str = "/etc/systemd/system/multi-user.target.wants";

struct Group {
    lab: Lab,
    server: Host,
    cloud: Cloud,
    api: Api,
}

struct Worker {
    host: Host,
    /// Its number in the cloud.
    instance: Option<usize>,
}

pub(super) fn measure(
    ctx: &mut Context,
    sides: [Side; 2],
    terminates: bool,
    figures: &mut Figures,
) -> Result<()> {
    let mut group = Group::form(ctx)?;
    let mut baseline = None;

    for (index, side) in (2..).zip(sides) {
        let Worker { host, instance } = group.prepare_worker(ctx, index, side)?;
        group.deploy_for(&host)?;

        let began = Instant::now();
        host.start()?;
        group.await_pod(ctx, &host, &host)?;
        figures.record("new_worker_seconds", side, began.elapsed().as_secs_f64());

        if terminates {
            group
                .server
                .shell(&format!("kubectl label node {} lab/{}=fallback", group.server.name, host.name))?;
        }
        let ended = Instant::now();
        host.power_cut()?;

        match instance {
            _ if !terminates => {}
            Some(number) => {
                group.cloud.account().set_state(number, Lifecycle::Terminated);
                group.await_pod(ctx, &host, &group.server)?;
                figures.record("lost_worker_seconds", side, ended.elapsed().as_secs_f64());
            }
            // Kubernetes only waits for its timers, so the other side runs meanwhile.
            None => baseline = Some((host, ended)),
        }
    }

    let Some((host, ended)) = baseline else { return Ok(()) };
    ensure!(!group.has_pod(&host, &group.server), "the baseline's pod has moved while nobody was watching");
    group.await_pod(ctx, &host, &group.server)?;
    figures.record("lost_worker_seconds", Side::Baseline, ended.elapsed().as_secs_f64());

    let node = group.server.shell(&format!("kubectl get node {} -o json", host.name))?;
    ensure!(!node.contains("out-of-service"), "Muster has helped the baseline");
    Ok(())
}

impl Group {
    fn form(ctx: &mut Context) -> Result<Self> {
        let lab = ctx.cluster().default_waits().unwatched().off()?;
        let server = lab.hosts[0].clone();
        let cloud = Cloud::open(&lab.net())?;
        add_to_cloud(&cloud, &server, "servers")?;
        server.write(
            "/etc/muster/conf.d/60-founder.toml",
            format!("founders = [\"{}\"]\n", server.address()),
        )?;

        server.start()?;
        ctx.formed(&lab, &lab.hosts, 1, 60)?;
        let group = Self { api: Api::new(lab.net(), &server)?, lab, server, cloud };

        // The first side must not wait for Kubernetes's controllers to start.
        group.deploy_for(&group.server)?;
        group.await_pod(ctx, &group.server, &group.server)?;
        Ok(group)
    }

    fn prepare_worker(&mut self, ctx: &mut Context, index: u8, side: Side) -> Result<Worker> {
        let host = ctx.add_host(&mut self.lab, index, &format!("node{index}"))?;
        if side == Side::Muster {
            let settings = format!("role = \"agent\"\nfounders = [\"{}\"]\n", self.server.address());
            host.write("/etc/muster/conf.d/60-agent.toml", settings)?;
            return Ok(Worker { instance: Some(add_to_cloud(&self.cloud, &host, "workers")?), host });
        }

        std::fs::remove_file(host.path(ENABLED_UNITS).join("muster.service"))?;
        std::fs::copy(&ctx.binaries.k3s, host.path("/usr/local/bin/k3s"))?;
        oracle::install_service(&self.lab, &host, &self.server, "agent")?;
        symlink("../k3s.service", host.path(ENABLED_UNITS).join("k3s.service"))?;
        Ok(Worker { host, instance: None })
    }

    /// Creates a pod with Kubernetes's default tolerations. It runs on this host, or on a Node with its label.
    fn deploy_for(&self, host: &Host) -> Result<()> {
        let terms = json!([
            { "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "In", "values": [host.name] }] },
            { "matchExpressions": [{ "key": format!("lab/{}", host.name), "operator": "Exists" }] },
        ]);

        let mut deployment = pods::deployment(&host.name, 1, "");
        let pod = &mut deployment["spec"]["template"]["spec"];
        pod["tolerations"] = json!([]);
        pod["topologySpreadConstraints"] = json!([]);
        pod["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]["nodeSelectorTerms"] =
            terms;
        pods::apply(&self.server, &[deployment])
    }

    /// Whether the pod that was deployed for `owner` answers on a host.
    fn has_pod(&self, owner: &Host, on: &Host) -> bool {
        let answers = |pod: &Value| {
            let Some(address) = pod["status"]["podIP"].as_str() else { return false };
            let url = format!("http://{address}:{POD_PORT}/");
            wire::get(&self.api.net, Some(on.index), &url, Duration::from_secs(1)).is_ok()
        };

        let query =
            format!("pods?labelSelector=app%3D{}&fieldSelector=spec.nodeName%3D{}", owner.name, on.name);
        self.api.list(&self.server, &query).is_ok_and(|pods| pods.iter().any(answers))
    }

    fn await_pod(&self, ctx: &Context, owner: &Host, on: &Host) -> Result<()> {
        let what = format!("the pod of {} answers on {}", owner.name, on.name);
        ctx.until_every(2 * EVERY, &what, 100, || Ok(self.has_pod(owner, on).then_some(())))
    }
}
