//! The arguments with which the cluster's kubelets run, and which a new release must still know.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, anyhow};
use muster_client::cli::context::Invocation;
use muster_client::cli::runtime;
use muster_core::types::{Known, NodeReady, brief};
use muster_daemon::adopt::flags::K3sFlags;
use muster_sys::edge::http::Http;

use crate::recover::destroyed::ready_api;

/// The Nodes that have each argument, by its name, with the argument as the first of them has it.
pub(crate) struct KubeletArguments(BTreeMap<String, (String, BTreeSet<String>)>);

impl KubeletArguments {
    pub(crate) fn read(ctx: &Invocation) -> anyhow::Result<Self> {
        let http = Http::new();
        let nodes = runtime()?.block_on(async {
            let api = ready_api(ctx, &http).await.context("the API of this server takes no requests")?;
            anyhow::Ok(api.all_nodes_as_written().await?)
        })?;

        let mut by_name = BTreeMap::new();
        // The flags of a machine that is off can be corrected only when it is back.
        for node in nodes.iter().filter(|node| node.ready == Known::Yes(NodeReady::Ready)) {
            let Some(flags) = K3sFlags::of(node) else { continue };
            for argument in flags.values("kubelet-arg") {
                let name = argument.trim_start_matches('-').split('=').next().unwrap_or_default();
                let entry =
                    by_name.entry(name.to_owned()).or_insert_with(|| (argument.clone(), BTreeSet::new()));
                entry.1.insert(node.name.clone());
            }
        }
        Ok(Self(by_name))
    }

    pub(crate) fn list(&self) -> Vec<String> {
        self.0.values().map(|(argument, _)| argument.clone()).collect()
    }

    /// Adds where to find the argument that a failure is about, if it is about one.
    pub(crate) fn name_nodes_in(&self, failure: anyhow::Error) -> anyhow::Error {
        let text = failure.to_string();
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
        match words.filter_map(|word| word.strip_prefix("--")).find_map(|name| self.0.get_key_value(name)) {
            Some((name, (_, nodes))) => {
                let nodes = brief(&Vec::from_iter(nodes.iter().map(String::as_str)).join(", "));
                anyhow!("{text}. The kubelet-arg {name} is set on {nodes}: see muster config show there")
            }
            None => failure,
        }
    }
}
