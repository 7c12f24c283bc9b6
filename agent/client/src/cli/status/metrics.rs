//! `muster metrics`: prints the Prometheus metrics, or writes them to a file, and prints the matching alerts.

use std::path::PathBuf;

use clap::Subcommand;
use muster_report::metrics;
use muster_sys::edge::fs;

use crate::cli::{DONE, Invocation};

const DASHBOARD: &str = include_str!("../../../../report/src/dashboard.json");
const ALERTS: &str = include_str!("../../../../report/src/alerts.yaml");

#[derive(Subcommand)]
pub enum MetricsCommand {
    /// Print this machine's metrics, or write them to a file for node_exporter's textfile collector.
    #[command(
        after_help = "Example:\n  muster metrics show --to /var/lib/prometheus/node-exporter/muster.prom"
    )]
    Show {
        /// Write to this file. Its name must end in .prom, or node_exporter ignores it.
        #[arg(long, value_name = "FILE")]
        to: Option<PathBuf>,
    },
    /// Print alert rules for Prometheus.
    #[command(
        after_help = "Examples:\n  muster metrics rules >/etc/prometheus/muster.yml\n  muster metrics rules --kubernetes | kubectl apply -f -"
    )]
    Rules {
        /// Print them as a PrometheusRule, for the Prometheus Operator.
        #[arg(long)]
        kubernetes: bool,
    },
    /// Print a dashboard for Grafana.
    #[command(after_help = "Example:\n  muster metrics dashboard >muster.json")]
    Dashboard,
}

pub fn metrics(ctx: &Invocation, command: MetricsCommand) -> anyhow::Result<u8> {
    match command {
        MetricsCommand::Show { to } => {
            let text = metrics::text(&ctx.status()?);
            match to {
                Some(file) => fs::write_volatile(&file, text.as_bytes(), 0o644)?,
                None => print!("{text}"),
            }
        }
        MetricsCommand::Dashboard => print!("{DASHBOARD}"),
        MetricsCommand::Rules { kubernetes: false } => print!("{ALERTS}"),
        MetricsCommand::Rules { kubernetes: true } => print!("{}", wrap_in_prometheus_rule(ALERTS)),
    }
    Ok(DONE)
}

fn wrap_in_prometheus_rule(rules: &str) -> String {
    let mut text = "apiVersion: monitoring.coreos.com/v1\nkind: PrometheusRule\nmetadata:\n  name: muster\n  namespace: kube-system\nspec:\n"
        .to_owned();
    for line in rules.lines().filter(|line| !line.starts_with('#')) {
        text.push_str(&format!("  {line}\n"));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn the_resource_holds_the_same_rules() {
        let read = |text: &str| serde_saphyr::from_str::<Value>(text).unwrap();
        let (plain, resource) = (read(ALERTS), read(&wrap_in_prometheus_rule(ALERTS)));
        assert!(plain["groups"][0]["rules"].as_array().is_some_and(|rules| rules.len() > 5));
        assert_eq!(resource["spec"], plain);
    }
}
