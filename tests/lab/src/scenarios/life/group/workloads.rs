//! Runs the lab's workloads in a group, through Kubernetes's API alone.

use anyhow::{Context as _, Result, ensure};
use muster_sys::edge::http::WriteMode;
use rand::Rng;
use serde_json::Value;

use super::Group;
use super::fleet::locate_volume;
use crate::scenarios::life::client;
use crate::site;
use crate::workloads::{Workloads, manifests};

/// The database, and the number of the instance that has its volume.
pub(super) struct Database {
    instance: usize,
    workloads: Workloads,
}

impl Group<'_> {
    pub(super) fn runs_web_pods(&self) -> bool {
        self.ctx.binaries.real && !self.options.runs_only_site
    }

    pub(super) fn start_workloads(&mut self) -> Result<()> {
        if !self.ctx.binaries.real {
            return Ok(());
        }
        let [web, budget, probes] = client::workload();
        self.apply_objects(&[probes])?;
        if self.ctx.binaries.can_serve_site() {
            self.apply_objects(&site::build_objects())?;
        }
        if self.options.runs_only_site {
            return Ok(());
        }
        self.apply_objects(&[web, budget, manifests::build_slow_pods()])?;

        if self.ctx.dice.random() {
            self.apply_objects(&manifests::build_webhook()?)?;
            self.say("a webhook that fails closed checks every new pod");
        }
        Ok(())
    }

    /// A local volume ends with its machine. The database then begins again on another server.
    pub(super) fn verify_workloads(&mut self) -> Result<()> {
        if !self.ctx.binaries.real || self.options.runs_only_site {
            return Ok(());
        }
        let database = match self.database.take() {
            Some(known) if self.fleet.machines.iter().any(|machine| machine.number == known.instance) => {
                known
            }
            _ => self.start_database()?,
        };

        let rows = database.workloads.verify(&self.fleet.hosts(), self.ctx.limit(40))?;
        self.say(&format!("  PostgreSQL has all {rows} committed rows"));
        self.database = Some(database);
        Ok(())
    }

    fn start_database(&self) -> Result<Database> {
        let newest = self.fleet.machines.iter().rfind(|machine| self.is_server(machine));
        let server = newest.context("no machine votes")?;

        let name = format!("postgres-{}", server.number);
        let mut objects = manifests::build_database(&name, &server.host, &locate_volume(server.number))?;
        let [_, claim, ..] = &mut objects;
        claim["metadata"]["annotations"]["muster.internal/expendable"] = "true".into();
        self.apply_objects(&objects)?;

        Ok(Database { instance: server.number, workloads: Workloads::connect(&server.host) })
    }

    pub(super) fn apply_objects(&self, objects: &[Value]) -> Result<()> {
        for object in objects {
            let collection = locate_collection(object)?;
            let name = object["metadata"]["name"].as_str().context("an object without a name")?;

            // Creating a Service twice is no conflict, but invalid: its node port is taken.
            let mut status = self.write_object(&format!("{collection}/{name}"), WriteMode::Merge, object)?;
            if status == 404 {
                status = self.write_object(&collection, WriteMode::Create, object)?;
            }
            ensure!(matches!(status, 200 | 201), "write {collection}/{name}: status {status}");
        }
        Ok(())
    }

    /// Returns the status of the first server that answers.
    fn write_object(&self, path: &str, mode: WriteMode, object: &Value) -> Result<u16> {
        let hosts = self.fleet.hosts();

        self.ctx.until("the API answers", 60, || {
            let answers =
                hosts.iter().flat_map(|host| self.client.send(&host.address(), path, mode, Some(object)));
            Ok(answers.map(|answer| answer.status).find(|status| *status < 500))
        })
    }
}

fn locate_collection(object: &Value) -> Result<String> {
    let version = object["apiVersion"].as_str().context("an object without a version")?;
    let kind = object["kind"].as_str().context("an object without a kind")?;

    let root = if version == "v1" { "api" } else { "apis" };
    let is_global = matches!(kind, "PersistentVolume" | "ValidatingWebhookConfiguration");
    let namespace = if is_global { "" } else { "namespaces/default/" };
    let plural = if kind.ends_with('s') { "es" } else { "s" };
    Ok(format!("/{root}/{version}/{namespace}{}{plural}", kind.to_lowercase()))
}
