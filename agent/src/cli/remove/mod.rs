//! `muster remove NAME`: takes any machine out of the cluster, from a server. The submodules have
//! `muster leave`, `muster reset` and `muster discarded`.
//!
//! ```text
//! order on its Node --> the machine leaves, as after muster leave --> its Node is deleted
//! ```

pub(super) mod discarded;
pub(super) mod leave;
pub(super) mod reset;

use anyhow::{anyhow, bail};
use serde_json::json;

use super::recover::destroyed::{lives, ready_api};
use super::rollout::ServingServer;
use super::terminal::follow::{Ending, Progress, Step, Wait, follow};
use super::terminal::screen;
use super::{DONE, FAILED, Invocation, runtime};
use crate::edge::clock;
use crate::edge::http::Http;
use crate::engine::heal::leave_order;
use crate::gossip::Role;
use crate::k3s::kube::NodeInfo;
use crate::report::{Status, StatusPeer};
use crate::types::labels::OUT_OF_SERVICE;
use crate::types::{Known, Phase, Rule};

#[derive(Debug, Clone, clap::Args)]
pub(super) struct RemoveArgs {
    /// The machine's name, as muster status shows it.
    name: String,
    /// Do it without asking.
    #[arg(long)]
    yes: bool,
}

/// The work that remains for a removal.
#[derive(Debug, PartialEq, Eq)]
enum Removal {
    /// The machine of this identity must leave first.
    Leave(String),
    /// The machine has left, and only its Node remains.
    DeleteNode,
    /// The machine does not answer, and nothing depends on its Node.
    DeleteSilentNode,
}

pub(super) fn remove(ctx: &Invocation, args: &RemoveArgs) -> anyhow::Result<u8> {
    let ServingServer { status, .. } = ServingServer::here(ctx, "muster remove")?;
    let name = &*args.name;
    if name == status.node.name {
        paragraph!("{name} is this machine. It leaves the cluster, and its data is moved aside.");
        return if screen::is_confirmed(args.yes) {
            leave::leave(ctx, "muster remove", true, false, Wait::ALWAYS)
        } else {
            Ok(FAILED)
        };
    }
    // The name becomes part of a URL.
    crate::config::node_name(name)
        .map_err(|cause| anyhow!("{name:?} is not the name of a machine: {cause}"))?;
    let (http, runtime) = (Http::new(), runtime()?);
    let Some(api) = runtime.block_on(ready_api(ctx, &http)) else {
        bail!("the API of this server takes no requests. Nothing was changed. See: muster why");
    };
    let node = match runtime.block_on(api.node(name)) {
        Known::Yes(node) => node,
        Known::Absent if machine(&status, name).is_some_and(StatusPeer::has_left) => {
            println!("{name} has left the cluster already.");
            return Ok(DONE);
        }
        Known::Absent if machine(&status, name).is_some_and(|one| one.live) => {
            bail!("{name} has no Node. Nothing was changed. To take it out, on {name}: muster leave --yes")
        }
        Known::Absent => {
            bail!("there is no Node {name}. Nothing was changed. To see the names: muster status")
        }
        Known::Unknown(unread) => bail!("{unread}. Nothing was changed"),
    };
    let removal = plan(&status, &node).map_err(|refusal| anyhow!("{refusal}. Nothing was changed"))?;
    screen::paragraph(&match &removal {
        Removal::Leave(_) => format!(
            "The pods of {name} move to other machines, k3s stops there, and its Node is deleted. Local volumes stay on its disk."
        ),
        Removal::DeleteNode => format!("{name} has left the cluster. Its Node is deleted."),
        Removal::DeleteSilentNode => format!(
            "{name} does not answer. Its Node is deleted. If the machine starts again, it joins again."
        ),
    });
    if !screen::is_confirmed(args.yes) {
        return Ok(FAILED);
    }
    if let Removal::Leave(identity) = &removal {
        let order = leave_order::order(identity, &status.node.name, clock::wall_seconds());
        let fields = json!({ "metadata": { "annotations": { leave_order::ANNOTATION: order } } });
        runtime.block_on(api.merge_node(name, fields, Some(&node.uid)))?;
        let code = follow(ctx, |status| progress(status, name, identity))?;
        if code != DONE {
            return Ok(code);
        }
    }
    // A server has deleted its Node itself. The uid protects a new machine of the same name.
    if !runtime.block_on(api.node(name)).is_absent() {
        runtime.block_on(api.delete_node(name, &node.uid))?;
    }
    println!("{name} is out of the cluster.");
    if removal != Removal::DeleteSilentNode {
        println!("To remove Muster and k3s from it, on {name}: muster uninstall");
    }
    Ok(DONE)
}

/// The machine with this name. Gossip may also list silent predecessors.
fn machine<'a>(status: &'a Status, name: &str) -> Option<&'a StatusPeer> {
    let named = status.peers.iter().filter(|peer| peer.name == name);
    named.min_by_key(|peer| (!peer.live, peer.silent_seconds.unwrap_or(u64::MAX)))
}

fn plan(status: &Status, node: &NodeInfo) -> anyhow::Result<Removal> {
    let name = &node.name;
    let is_voter = status.k3s.voters.contains_key(name);
    match machine(status, name) {
        Some(one) if one.has_left() && !is_voter && node.addresses.contains(&one.address.to_string()) => {
            Ok(Removal::DeleteNode)
        }
        Some(one) if one.live && (one.ignores_remove || one.version.is_none()) => bail!(
            "the Muster on {name} or on this server is too old for this. First, on {name}: muster leave --yes"
        ),
        Some(one) if one.live && one.phase != Phase::Serving && one.why != Rule::Leaving => {
            bail!("{name} is {}, and may not see the order. First, on {name}: muster leave --yes", one.phase)
        }
        Some(one) if one.live => Ok(Removal::Leave(one.id.clone())),
        _ => match lives(node, false) {
            Some(sign) => bail!(
                "Muster on {name} does not answer, but {sign}. Start Muster there, or switch the machine off"
            ),
            None if is_voter => bail!(
                "{name} is a server that does not answer. Muster replaces it when another machine can take its place. Only if it is \
                 destroyed: muster recover --destroyed {name}"
            ),
            // Kubernetes frees the volumes of a deleted Node, and a machine that is only cut off still writes
            // to them.
            None if node.volumes && !node.taints.iter().any(|taint| taint == OUT_OF_SERVICE) => bail!(
                "{name} does not answer, and has volumes. Only if it is destroyed, first: muster recover --destroyed {name}"
            ),
            None => Ok(Removal::DeleteSilentNode),
        },
    }
}

fn progress(status: &Status, name: &str, identity: &str) -> Progress {
    let one = status.peers.iter().find(|peer| peer.id == identity);
    let (step, ending) = match one {
        Some(one) if one.has_left() => (2, Some(Ending::new(DONE, ""))),
        Some(one) if one.live => {
            let has_begun =
                one.why == Rule::Leaving || one.role == Role::Undecided || one.phase != Phase::Serving;
            (usize::from(has_begun), Ending::if_refused(status, &[Rule::LeaveRefused], Some(name)))
        }
        _ => {
            let text = format!(
                "{name} has stopped answering. It leaves when it is back. To finish, run this command again"
            );
            (0, Some(Ending::new(FAILED, text).after(super::terminal::follow::REFUSAL_PATIENCE)))
        }
    };
    let steps = [format!("Tell {name} to leave"), "Move its pods away and stop k3s".to_owned()];
    let notes = vec!["If you stop watching, run this command again to delete the Node.".to_owned()];
    Progress { steps: Step::sequence(&steps.each_ref().map(String::as_str), step, ""), notes, ending }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::testing::cluster;
    use crate::types::NodeReady;

    fn node(number: u8, ready: NodeReady) -> NodeInfo {
        NodeInfo {
            name: format!("node{number}"),
            uid: "u".to_owned(),
            ready: Known::Yes(ready),
            roles: Vec::new(),
            addresses: vec![format!("10.0.0.{number}")],
            etcd_name: None,
            deleting: false,
            version: String::new(),
            boot_id: String::new(),
            not_ready: Default::default(),
            pods: Vec::new(),
            labels: Default::default(),
            annotations: Default::default(),
            taints: Vec::new(),
            volumes: false,
        }
    }

    fn unheard(number: u8) -> NodeInfo {
        node(number, NodeReady::Unheard("NodeStatusUnknown".into()))
    }

    fn all_silent() -> Status {
        let mut status = cluster();
        status.peers.iter_mut().for_each(|peer| peer.live = false);
        status
    }

    #[test]
    fn a_live_machine_leaves_by_itself_unless_it_is_too_old() {
        let mut status = cluster();
        assert_eq!(plan(&status, &node(2, NodeReady::Ready)).unwrap(), Removal::Leave("node2".to_owned()));
        status.peers[0].ignores_remove = true;
        assert!(plan(&status, &node(2, NodeReady::Ready)).unwrap_err().to_string().contains("too old"));
    }

    #[test]
    fn the_node_of_a_silent_machine_stays_while_anything_depends_on_it() {
        let status = all_silent();
        assert_eq!(plan(&status, &unheard(4)).unwrap(), Removal::DeleteSilentNode);
        assert!(plan(&status, &node(4, NodeReady::Ready)).unwrap_err().to_string().contains("kubelet"));
        assert!(
            plan(&status, &NodeInfo { volumes: true, ..unheard(4) })
                .unwrap_err()
                .to_string()
                .contains("has volumes")
        );
        assert!(plan(&status, &unheard(2)).unwrap_err().to_string().contains("is a server"));
    }

    #[test]
    fn the_node_of_a_machine_that_has_left_is_deleted_at_once() {
        let mut status = all_silent();
        status.peers[2].why = "left-cluster".to_owned();
        assert_eq!(plan(&status, &node(4, NodeReady::Ready)).unwrap(), Removal::DeleteNode);
    }
}
