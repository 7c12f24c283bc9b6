//! Follows `docs/gitops.md`: one directory creates a cluster, and a CI job changes it through `--ssh`.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::revisions::wait_for;
use crate::belongings::MARK;
use crate::conf::{CONFIG_FILE, TOKEN_FILE};
use crate::host::Host;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::{join, run};
use crate::scenarios::context::Context;
use crate::scenarios::install::packages::pid;
use crate::setup::binaries::workspace;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "gitops",
    "one directory creates a cluster with two pools; a CI job changes and prunes it, detects drift, and undoes it",
    follow_guide,
)
.long()];

const GIT: &str = "/root/git";
const MANIFESTS: &str = "/var/lib/rancher/k3s/server/manifests";
const POLICY_FILE: &str = "/etc/rancher/k3s/audit-policy.yaml";
/// The server is its own CI runner. As under sshd, the command has another directory and environment.
const SSH: &str =
    "#!/bin/sh\nfor last; do :; done\ncd / && env -u MUSTER_SSH setsid --wait sh -c \"$last\"\n";
const NO_CHANGE: &str = "has these settings already";

/// The guide, and the server on which its commands are typed.
struct Guide {
    page: String,
    server: Host,
}

impl Guide {
    /// The first code block of a section.
    fn read_block(&self, heading: &str) -> Result<&str> {
        let (_, section) = self.page.split_once(&format!("\n## {heading}\n")).context("no such section")?;
        let block = section.split("```").nth(1).context("the section has no code")?;
        Ok(block.split_once('\n').context("an empty block")?.1.trim_end())
    }

    /// Types a section's command in a CI job, and returns its standard output if it has this exit code.
    fn run_job(&self, heading: &str, more: &str, code: u8) -> Result<String> {
        let command = self.read_block(heading)?;
        run(&self.server, &format!("cd {GIT}; MUSTER_SSH=deploy@server {command} {more}; test $? = {code}"))
    }

    fn commit(&self, name: &str, text: &str) -> Result<()> {
        self.server.write(&format!("{GIT}/{name}"), text)
    }

    /// Waits until the API has this value.
    fn expect(&self, ctx: &Context, object: &str, pointer: &str, wanted: &Value) -> Result<()> {
        ctx.until(&format!("{pointer} of {object} is {wanted}"), 90, || {
            let Ok(text) = self.server.shell(&format!("kubectl get {object} -o json")) else {
                return Ok(None);
            };
            let mut found: Value = serde_json::from_str(&text)?;
            // The lab sets this taint as an operator would, and checks by itself that it stays.
            if let Some(Value::Array(taints)) = found.pointer_mut("/spec/taints") {
                taints.retain(|taint| taint["key"] != MARK);
            }
            Ok((found.pointer(pointer).unwrap_or(&Value::Null) == wanted).then_some(()))
        })
    }

    /// Waits until the Nodes, the API and the machines show a commit.
    fn expect_commit(&self, ctx: &Context, commit: &Commit) -> Result<()> {
        let taint = json!([{"key": "example.com/gpu", "value": "true", "effect": commit.effect}]);
        self.expect(ctx, "node node2", "/metadata/labels/example.com~1tier", &json!(commit.tier))?;
        self.expect(ctx, "node node3", "/spec/taints", &taint)?;
        self.expect(
            ctx,
            "node node1",
            "/spec/taints/0/key",
            &json!("node-role.kubernetes.io/control-plane"),
        )?;

        let server = &self.server;
        wait_for(ctx, server, &format!("grep 'level: {}' {POLICY_FILE}", commit.audit_level), 10)?;
        wait_for(ctx, server, &format!("grep {} {MANIFESTS}/shop.yaml", commit.colour), 10)?;
        let grace = server.shell("muster config get healing.grace-s")?;
        ensure!(grace.trim() == commit.grace, "healing.grace-s is {grace}");
        let has_old = server.read(&format!("{MANIFESTS}/old.yaml")).is_some();
        ensure!(has_old == commit.has_old_manifest, "whether old.yaml is there: {has_old}");
        if !server.real {
            return Ok(());
        }

        self.expect(ctx, "node node3", "/status/capacity/pods", &json!(commit.max_pods))?;
        self.expect(ctx, "configmap shop", "/data/colour", &json!(commit.colour))?;
        self.expect(ctx, "configmap old", "/metadata/name", &json!("old"))?;
        server.shell("kubectl get configmap shop")?;
        let last = format!("tail -n 1 /var/log/k3s-audit.log | grep '\"level\":\"{}\"'", commit.audit_level);
        wait_for(ctx, server, &last, 10)
    }
}

/// What differs between the two versions of the directory.
struct Commit {
    tier: &'static str,
    effect: &'static str,
    max_pods: &'static str,
    grace: &'static str,
    colour: &'static str,
    audit_level: &'static str,
    has_old_manifest: bool,
}

const FIRST: Commit = Commit {
    tier: "frontend",
    effect: "NoSchedule",
    max_pods: "50",
    grace: "600",
    colour: "blue",
    audit_level: "Metadata",
    has_old_manifest: true,
};
const SECOND: Commit = Commit {
    tier: "edge",
    effect: "PreferNoSchedule",
    max_pods: "60",
    grace: "300",
    colour: "green",
    audit_level: "Request",
    has_old_manifest: false,
};

fn write_commit(ctx: &Context, guide: &Guide, commit: &Commit) -> Result<()> {
    let mut toml = guide
        .read_block("Describe the cluster")?
        .replace("servers = 3", "servers = 1")
        .replace(FIRST.tier, commit.tier)
        .replace("true:NoSchedule", &format!("true:{}", commit.effect))
        .replace("max-pods=50", &format!("max-pods={}", commit.max_pods));
    if commit.grace != FIRST.grace {
        toml = toml.replace("grace-s = 600\n", "");
    }
    // The description's table replaces that of the image, which the lab's kubelet needs.
    guide.commit("cluster.toml", &format!("{toml}\nkubelet-arg = {}\n", json!(ctx.conf().kubelet_args)))?;

    let map = |name: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, namespace: default}}\ndata: {{colour: {}}}\n",
            commit.colour
        )
    };
    guide.commit("manifests/shop.yaml", &map("shop"))?;
    guide.commit("manifests/old.yaml", &map("old"))?;
    if !commit.has_old_manifest {
        guide.server.shell(&format!("rm {GIT}/manifests/old.yaml"))?;
    }

    let rule =
        format!("- level: {}\n  resources: [{{group: '', resources: [configmaps]}}]\n", commit.audit_level);
    guide.commit("audit-policy.yaml", &format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n{rule}"))
}

fn follow_guide(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().agents(2).default_waits().without_muster().unwatched().off()?;
    let [server, web, gpu] = &lab.hosts[..] else { anyhow::bail!("three hosts") };
    for host in &lab.hosts {
        for file in [CONFIG_FILE, TOKEN_FILE, "/etc/systemd/system/muster.service"] {
            std::fs::remove_file(host.path(file))?;
        }
        host.write("/usr/lib/muster/conf.d/10-lab.toml", ctx.conf().surroundings().unwrap_or_default())?;
    }
    server.write_mode("/usr/local/bin/ssh", SSH, 0o755)?;
    lab.start(&lab.hosts)?;
    lab.booted(&lab.hosts, ctx.limit(30))?;

    let page = std::fs::read_to_string(workspace().join("docs/gitops.md"))?;
    let guide = Guide { page, server: server.clone() };
    write_commit(ctx, &guide, &FIRST)?;
    run(server, &format!("cd {GIT}; {}", guide.read_block("Create the cluster")?))?;
    join(ctx, server, "--worker --pool web", web)?;
    join(ctx, server, "--worker --pool gpu", gpu)?;
    guide.expect_commit(ctx, &FIRST)?;

    let began = Instant::now();
    let said = guide.run_job("Apply on merge", "", 0)?;
    ctx.fact_seconds("unchanged_apply_seconds", began);
    ensure!(said.contains(NO_CHANGE), "the description that created the cluster changes it: {said}");

    let web_before = pid(web, "k3s-agent.service")?;
    change_by_pull_request(ctx, &guide)?;
    detect_change_by_hand(&guide)?;

    guide.run_job("Undo a change", "", 0)?;
    guide.expect_commit(ctx, &FIRST)?;
    write_commit(ctx, &guide, &FIRST)?;
    guide.run_job("Detect drift", "", 0)?;
    ensure!(
        pid(web, "k3s-agent.service")? == web_before,
        "k3s has restarted in a pool that only got a label"
    );
    Ok(())
}

fn change_by_pull_request(ctx: &mut Context, guide: &Guide) -> Result<()> {
    write_commit(ctx, guide, &SECOND)?;
    ctx.fact("preview", guide.run_job("Preview a pull request", "", 0)?);

    let preview: Value = serde_json::from_str(&guide.run_job("Detect drift", "--output json", 3)?)?;
    let names: Vec<&Value> =
        preview["changes"].as_array().into_iter().flatten().map(|one| &one["name"]).collect();
    let expected = json!([
        "healing.grace-s",
        "manifests/old.yaml",
        "manifests/shop.yaml",
        "pools.gpu.kubelet-arg",
        "pools.gpu.taints",
        "pools.web.labels",
        "server-files/etc/rancher/k3s/audit-policy.yaml",
    ]);
    ensure!(json!(names) == expected && preview["restarts_servers"] == true, "{preview}");
    ensure!(preview["orphaned"] == json!(["ConfigMap old"]), "{preview}");

    let began = Instant::now();
    guide.run_job("Apply on merge", "", 0)?;
    ctx.fact_seconds("apply_seconds", began);
    guide.expect_commit(ctx, &SECOND)?;
    guide.run_job("Detect drift", "", 0)?;

    guide.run_job("Start from a running cluster", "", 0)?;
    ctx.fact("exported", guide.server.shell(&format!("cat {GIT}/cluster/cluster.toml"))?);
    run(&guide.server, &format!("muster config diff {GIT}/cluster/cluster.toml")).map(drop)
}

fn detect_change_by_hand(guide: &Guide) -> Result<()> {
    let count_starts = || guide.server.shell("journalctl -u muster | grep -c 'configuration read'");
    let starts = count_starts()?;
    run(&guide.server, "muster config set healing.grace-s 450 --yes")?;
    let status: Value = serde_json::from_str(&guide.server.shell("muster status --output json")?)?;
    ensure!(
        status["wanted"]["grace_seconds"] == 450,
        "the agent does not use the value: {}",
        status["wanted"]
    );
    ensure!(count_starts()? == starts, "Muster has restarted for a timeout");

    let said = guide.run_job("Detect drift", "", 0)?;
    ensure!(said.contains("did not come from cluster.toml: healing.grace-s"), "{said}");
    guide.run_job("Undo a change", "", 0)?;

    run(&guide.server, "muster config set pools.web.labels '[\"example.com/tier=by-hand\"]' --yes")?;
    let said = guide.run_job("Detect drift", "", 3)?;
    ensure!(said.contains(r#"["example.com/tier=by-hand"] -> ["example.com/tier=edge"]"#), "{said}");
    guide.run_job("Undo a change", "", 0)?;
    guide.run_job("Detect drift", "", 0).map(drop)
}
