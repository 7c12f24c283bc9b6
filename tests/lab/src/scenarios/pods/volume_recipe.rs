//! Follows `docs/volumes.md` with Debian's restic, for PostgreSQL and a volume of files.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::database::postgres;
use crate::host::Host;
use crate::lab::Lab;
use crate::pods;
use crate::scenarios::Scenario;
use crate::scenarios::commands::invite::run;
use crate::scenarios::context::Context;
use crate::scenarios::machine::firewall::hand;
use crate::scenarios::settings::revisions::{wait_for, wait_until_gone};
use crate::setup::binaries::workspace;
use crate::workloads::manifests::build_database;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "volume-recipe",
    "PostgreSQL keeps its rows when its volume moves, when its node is lost, and when all three servers are lost",
    follow_recipe,
)
.long()
.with_add_on("local-storage")
.real_only(super::emptied_disk::NEEDS_CLAIMS)];

const STORAGE: &str = "/var/lib/rancher/k3s/storage";
/// It stands for a NAS, so the scenario carries it from host to host.
const NAS: &str = "/mnt/nas";
const CLAIMS: [&str; 2] = ["default/db", "default/uploads"];

struct Recipe {
    page: String,
    database_directory: String,
    files_directory: String,
}

impl Recipe {
    /// Runs the code blocks of a section, with the names of this lab. Their first `skipped` blocks are left out.
    fn follow(&self, host: &Host, heading: &str, skipped: usize) -> Result<String> {
        let (_, section) = self.page.split_once(&format!("\n## {heading}\n")).context("no such section")?;
        let section = section.split("\n## ").next().unwrap_or_default();
        let mut said = String::new();
        for block in section.split("```").skip(1).step_by(2).skip(skipped) {
            let script = block
                .replace(&format!("{STORAGE}/pvc-5678_shop_data-db-0"), &self.database_directory)
                .replace(&format!("{STORAGE}/pvc-1234_shop_uploads"), &self.files_directory)
                .replace("shop/data-db-0", CLAIMS[0])
                .replace("shop/uploads", CLAIMS[1])
                .replace("-n shop", "-n default")
                .replace("/pgdata", "/db")
                .replace("pg_basebackup", &postgres("pg_basebackup")?.to_string_lossy());
            said += &run(host, &format!("set -e; exec 2>&1; export HOME=/root\n{script}"))?;
        }
        Ok(said)
    }

    /// The hosts reach no mirror, so the lab installs the package.
    fn set_up(&self, host: &Host) -> Result<()> {
        hand(host, "restic")?;
        let line =
            self.page.lines().find(|line| line.ends_with("> /etc/restic.env")).context("no settings")?;
        run(host, line).map(drop)
    }
}

fn copy_directory(from: &Host, to: &Host, directory: &str) -> Result<()> {
    run(from, &format!("tar -cf /root/copy.tar --numeric-owner -C {directory} ."))?;
    to.write("/root/copy.tar", from.read("/root/copy.tar").context("no archive")?)?;
    run(to, &format!("mkdir -p {directory} && tar -xf /root/copy.tar --numeric-owner -C {directory}"))
        .map(drop)
}

fn query(server: &Host, sql: &str) -> Result<String> {
    let psql = postgres("psql")?;
    let rows =
        server.shell(&format!("kubectl exec db-0 -- {} -h 127.0.0.1 -XAtqc '{sql}'", psql.display()))?;
    Ok(rows.trim().to_owned())
}

/// Waits until both applications run on `node`, with all their data.
fn expect_data(ctx: &Context, server: &Host, node: &Host, rows: u32) -> Result<()> {
    let found =
        ctx.until("PostgreSQL answers", 90, || Ok(query(server, "SELECT count(*) FROM orders").ok()))?;
    ensure!(found == rows.to_string(), "PostgreSQL has {found} rows of {rows}");
    wait_for(ctx, server, "kubectl exec deploy/uploads -- grep cat /data/photo", 90)?;

    let place = server.shell("kubectl get pod db-0 -o 'jsonpath={.spec.nodeName}'")?;
    ensure!(place == node.name, "PostgreSQL runs on {place}");
    Ok(())
}

fn add_rows(server: &Host) -> Result<String> {
    query(
        server,
        "CREATE TABLE IF NOT EXISTS orders (id int); INSERT INTO orders SELECT generate_series(1, 1000)",
    )
}

/// Both claims are provisioned by local-path. That of the files gets a `hostPath` volume.
fn build_applications(server: &Host) -> Result<Vec<Value>> {
    let [_, mut claim, database, _] = build_database("db", server, "")?;
    claim["spec"] = json!({ "accessModes": ["ReadWriteOnce"], "resources": claim["spec"]["resources"] });

    let mut files_claim = claim.clone();
    files_claim["metadata"] = json!({ "name": "uploads", "annotations": { "volumeType": "hostPath" } });
    let mut files = pods::deployment("uploads", 1, "");
    let pod = &mut files["spec"]["template"]["spec"];
    pod["volumes"] = json!([{ "name": "data", "persistentVolumeClaim": { "claimName": "uploads" } }]);
    pod["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    Ok(vec![claim, database, files_claim, files])
}

fn await_reports(ctx: &mut Context, server: &Host, name: &str) -> Result<()> {
    let report = ctx.until("muster why names the command for each claim", 120, || {
        let said = server.shell("muster why; true")?;
        let words = Vec::from_iter(said.split_whitespace()).join(" ");
        Ok(CLAIMS.iter().all(|claim| words.contains(&format!("muster rebind {claim}"))).then_some(said))
    })?;
    ctx.fact(name, report);
    Ok(())
}

fn follow_recipe(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).with_add_ons().with_workloads().unwatched().up()?;
    let (server, other) = (&lab.hosts[0], &lab.hosts[1]);

    let others = format!("{} {}", other.name, lab.hosts[2].name);
    server.shell(&format!("kubectl cordon {others}"))?;
    pods::apply(server, &build_applications(server)?)?;
    ctx.until("PostgreSQL commits", 150, || Ok(add_rows(server).ok()))?;
    wait_for(ctx, server, "kubectl exec deploy/uploads -- sh -c 'echo cat > /data/photo'", 60)?;
    server.shell(&format!("kubectl uncordon {others}"))?;

    let find =
        |claim: &str| server.shell(&format!("ls -d {STORAGE}/*_{claim}")).map(|path| path.trim().to_owned());
    let page = std::fs::read_to_string(workspace().join("docs/volumes.md"))?;
    let recipe = Recipe { page, database_directory: find("db")?, files_directory: find("uploads")? };
    recipe.set_up(server)?;
    recipe.set_up(other)?;
    recipe.follow(server, "Set up restic", 1)?;

    move_volumes(ctx, &recipe, server, other)?;
    start_young_volume(ctx, server, other)?;
    lose_node(ctx, &recipe, server, other)?;

    other.wipe()?;
    other.start()?;
    ctx.formed(&lab, &lab.hosts, 3, 120)?;
    expect_waiting_pod(ctx, server, other)?;

    start_young_volume(ctx, server, server)?;
    lose_cluster(ctx, &recipe, &lab)
}

/// A move changes the type of a `hostPath` volume, so this one stands for those that have never moved.
fn start_young_volume(ctx: &Context, server: &Host, node: &Host) -> Result<()> {
    let mut young = build_applications(server)?.split_off(2);
    young[0]["metadata"]["name"] = json!("young");
    young[1] = serde_json::from_str(&young[1].to_string().replace("uploads", "young"))?;
    young[1]["spec"]["template"]["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": node.name });
    pods::apply(server, &young)?;
    wait_for(ctx, server, "kubectl exec deploy/young -- touch /data/new", 90)
}

/// `node` has an empty disk. Deletes the young volume afterwards.
fn expect_waiting_pod(ctx: &Context, server: &Host, node: &Host) -> Result<()> {
    wait_for(ctx, server, "muster why | grep default/young", 90)?;
    wait_for(ctx, server, "kubectl describe pod -l app=young | grep 'is not a directory'", 90)?;
    node.shell(&format!("! ls -d {STORAGE}/pvc-*")).context("a pod has started on an empty directory")?;
    server.shell("kubectl delete deployment/young pvc/young --wait=false")?;
    wait_until_gone(ctx, server, "kubectl get pvc -o name", "young", 60)
}

fn move_volumes(ctx: &mut Context, recipe: &Recipe, server: &Host, other: &Host) -> Result<()> {
    other.write_mode("/root/admin.yaml", server.shell("muster kubeconfig")?, 0o600)?;
    let rebind = |claim: &str| format!("muster rebind {claim} --kubeconfig /root/admin.yaml --yes");
    let expect_refusal = |words: &str| {
        let said = other.refuses(&rebind(CLAIMS[0]))?;
        ensure!(said.contains(words), "{said}");
        Ok(())
    };

    expect_refusal("is missing")?;
    run(other, &format!("mkdir -p {}/early", recipe.database_directory))?;
    expect_refusal("default/db-0 may still write")?;
    run(other, &format!("rm -r {}", recipe.database_directory))?;

    server.shell("kubectl scale statefulset/db deployment/uploads --replicas 0")?;
    wait_for(ctx, server, "pods=$(kubectl get pods -o name) && test -z \"$pods\"", 90)?;
    copy_directory(server, other, STORAGE)?;
    // The command takes over a second, so each of these dies at some step.
    for seconds in ["0.2", "0.5", "1"] {
        run(other, &format!("timeout -s KILL {seconds} {}; true", rebind(CLAIMS[0])))?;
    }
    for claim in CLAIMS {
        ctx.fact(&format!("rebind {claim}"), run(other, &rebind(claim))?);
    }
    server.shell("kubectl scale statefulset/db deployment/uploads --replicas 1")?;
    expect_data(ctx, server, other, 1000)?;

    // Neither Kubernetes nor the provisioner has deleted the old copy.
    run(server, &format!("test -s {}/db/PG_VERSION && rm -r {STORAGE}/pvc-*", recipe.database_directory))?;
    let policies = server.shell("kubectl get pv -o 'jsonpath={..persistentVolumeReclaimPolicy}'")?;
    ensure!(policies.starts_with("Delete Delete"), "the reclaim policies are {policies}");
    Ok(())
}

fn lose_node(ctx: &mut Context, recipe: &Recipe, server: &Host, other: &Host) -> Result<()> {
    add_rows(server)?;
    copy_directory(server, other, NAS)?;
    recipe.follow(other, "Back up files", 0)?;
    copy_directory(other, server, NAS)?;
    recipe.follow(server, "Back up a database", 0)?;

    other.power_cut()?;
    wait_for(ctx, server, &format!("kubectl get node {} -o json | grep NodeStatusUnknown", other.name), 90)?;
    run(server, &format!("mkdir -p {}/early", recipe.database_directory))?;
    let refusal = server.refuses(&format!("muster rebind {} --yes", CLAIMS[0]))?;
    ensure!(refusal.contains("may still write"), "{refusal}");
    run(server, &format!("rm -r {}", recipe.database_directory))?;

    wait_for(ctx, server, &format!("muster recover --destroyed {} --yes", other.name), 60)?;
    await_reports(ctx, server, "why after the loss of the node")?;
    ctx.fact("restore after the loss of the node", recipe.follow(server, "Restore a volume", 0)?);
    expect_data(ctx, server, server, 2000)
}

/// The new machine has the name of the old one, so Kubernetes takes it for the node of the volumes.
fn lose_cluster(ctx: &mut Context, recipe: &Recipe, lab: &Lab) -> Result<()> {
    let server = &lab.hosts[0];
    add_rows(server)?;
    recipe.follow(server, "Back up files", 0)?;
    recipe.follow(server, "Back up a database", 0)?;
    run(server, &format!("muster token show > {NAS}/token"))?;
    let saved = run(server, &format!("muster backup save --to {NAS}/cluster.backup"))?;
    ensure!(saved.contains(&format!("default/young on {}", server.name)), "{saved}");
    run(server, &format!("tar -cf /root/nas.tar -C / .{NAS}"))?;
    let nas = server.read("/root/nas.tar").context("no archive")?;

    for host in &lab.hosts {
        host.wipe()?;
    }
    server.write("/etc/muster/conf.d/70-new.toml", "founding = \"never\"\n")?;
    server.write("/root/nas.tar", nas)?;
    server.start()?;
    server.booted(ctx.limit(60))?;
    recipe.set_up(server)?;
    run(server, "tar -xf /root/nas.tar -C /")?;
    let recover = format!("muster recover --from {NAS}/cluster.backup --token-file {NAS}/token --yes --wait");
    ctx.fact("recover", run(server, &recover)?);

    await_reports(ctx, server, "why after the loss of the cluster")?;
    expect_waiting_pod(ctx, server, server)?;

    recipe.follow(server, "Restore a volume", 0)?;
    expect_data(ctx, server, server, 3000)?;

    lab.start(&lab.hosts[1..])?;
    ctx.formed(lab, &lab.hosts, 3, 120)?;
    expect_data(ctx, server, server, 3000)?;
    wait_until_gone(ctx, server, "muster why", "volume-stranded", 120)
}
