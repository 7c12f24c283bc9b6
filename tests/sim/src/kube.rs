//! The Kubernetes objects that healing uses: the Lease and the Nodes. They can be read and written only
//! through a server whose etcd member votes in a majority. The controllers work only while such a server
//! exists.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use muster_core::decide::heal::{NodeSeen, Order, VolumeState};
use muster_core::identity::WorkerMark;
use muster_core::k3s::lease::LeaseSeen;
use muster_core::types::{Instance, Instant, Known, NodeReady};

use crate::machine::{Data, Machine, address};
use crate::world::World;

/// A Node's condition becomes unknown when its kubelet has not reported for this long.
pub const KUBELET_TIMEOUT: Duration = Duration::from_secs(40);

const STUCK_DELETION_TIME: Duration = Duration::from_secs(600);

/// The state of one cluster.
#[derive(Debug, Clone, Default)]
pub struct Kube {
    /// The healer's Lease.
    pub lease: Option<LeaseSeen>,
    /// The Lease of the server that may restart.
    pub turn: Option<LeaseSeen>,
    /// Every write has a version of its own.
    pub version: u64,
    /// The keys for Secrets in the datastore.
    pub keys: u32,
    pub entries: crate::passwords::Entries,
    /// The Nodes by name.
    pub nodes: BTreeMap<String, Node>,
    /// When the controllers last ran.
    worked: Option<Instant>,
}

#[derive(Debug, Clone)]
pub struct Node {
    /// Distinguishes Nodes with the same name.
    pub uid: u64,
    /// The machine whose kubelet registered it.
    pub number: u8,
    /// The last part of its address.
    pub at: u8,
    /// Stands for the hash of its password. Without one, the next kubelet sets its own.
    pub password: Option<u64>,
    /// The password of the kubelet that runs its pods. A machine that gives up its data loses both.
    pub kubelet: u64,
    /// The identity that Muster wrote on it.
    pub identity: Option<String>,
    pub worker: Option<WorkerMark>,
    pub instance: Option<Instance>,
    pub order: Option<Order>,
    /// The keys for Secrets that its server shows.
    pub keys: Option<u32>,
    /// Muster cordoned it.
    pub cordoned: bool,
    /// Its etcd member, while it is a server.
    pub member: Option<u64>,
    /// The Node lacks k3s's etcd label, so k3s removes no member when it is deleted.
    pub unlabelled: bool,
    /// How long the controllers have had no report from its kubelet.
    pub silent: Duration,
    /// When the controllers last counted it as Ready.
    pub last_ready: Instant,
    /// When its deletion completes. The member is removed first.
    pub deleting: Option<Instant>,
    /// The Node is marked as permanently gone, so Kubernetes frees its pods and volumes.
    pub freed: bool,
}

impl Node {
    /// The Ready condition.
    pub fn ready(&self) -> NodeReady {
        if self.silent >= KUBELET_TIMEOUT {
            NodeReady::Unheard("NodeStatusUnknown".into())
        } else {
            NodeReady::Ready
        }
    }

    pub fn has_volumes(&self) -> bool {
        !self.freed && self.uid.is_multiple_of(2)
    }

    fn labelled(&self) -> bool {
        self.member.is_some() && !self.unlabelled
    }

    /// The Node as healing sees it.
    pub fn seen(&self, name: &str) -> NodeSeen {
        NodeSeen {
            instance: self.instance.clone(),
            name: name.to_owned(),
            uid: self.uid.to_string(),
            ready: Known::Yes(self.ready()),
            ready_changed_unix: (self.silent >= KUBELET_TIMEOUT)
                .then(|| self.last_ready.since_origin().as_secs() as i64),
            identity: self.identity.clone(),
            order: self.order,
            keys: self.keys.map(crate::maintenance::key_state),
            cordoned: self.cordoned,
            server: self.labelled(),
            deleting: self.deleting.is_some(),
            addresses: vec![address(self.at)],
            volume_state: VolumeState {
                has_volumes: self.has_volumes(),
                is_declared_destroyed: self.freed,
                is_freed: self.freed,
            },
        }
    }
}

impl Kube {
    /// Nodes of servers, Nodes that Muster cordoned, and the Nodes of these names.
    pub fn servers(&self, names: &BTreeSet<String>) -> Vec<NodeSeen> {
        let told = |name: &String, node: &Node| {
            node.labelled() || node.cordoned || node.freed || names.contains(name)
        };
        let told = self.nodes.iter().filter(|(name, node)| told(name, node));
        told.map(|(name, node)| node.seen(name)).collect()
    }
}

impl World {
    /// The cluster whose API the machine's own server serves. This requires a majority.
    pub fn api(&self, number: u8) -> Option<usize> {
        let Data::Server { cluster, member } = self.machines[usize::from(number) - 1].disk.data else {
            return None;
        };
        let votes = self.etcds[cluster].members.iter().any(|m| m.id == member && !m.learner);
        (votes && self.member_up(number, cluster) && self.quorate(number, cluster)).then_some(cluster)
    }

    /// The result of `api` for every machine, in order. It is needed many times in each step.
    fn apis(&self) -> Vec<Option<usize>> {
        self.machines.iter().map(|machine| self.api(machine.number)).collect()
    }

    /// The cluster whose API a machine's kubelet reaches, through any server.
    pub fn kubelet_reaches(&self, number: u8) -> Option<usize> {
        self.reaches_by(number, |number| self.api(number))
    }

    fn reaches_by(&self, number: u8, api: impl Fn(u8) -> Option<usize>) -> Option<usize> {
        let machine = &self.machines[usize::from(number) - 1];
        let running = machine.k3s.as_ref().is_some_and(|k3s| !k3s.hangs && self.now >= k3s.ready);
        if !machine.up || machine.paused.is_some() || !running {
            return None;
        }
        match machine.disk.data {
            Data::Server { .. } => api(number),
            Data::Agent { cluster } => {
                let mut members = self.etcds[cluster].members.iter();
                let serves =
                    |m: &crate::k3s::Member| self.linked(number, m.number) && api(m.number) == Some(cluster);
                members.any(serves).then_some(cluster)
            }
            Data::Empty => None,
        }
    }

    /// This machine's own Node, as its agent reads it.
    pub fn own_node(&self, number: u8) -> Option<Known<&Node>> {
        let cluster = self.kubelet_reaches(number)?;
        let node = self.etcds[cluster].kube.nodes.get(&self.machines[usize::from(number) - 1].name);
        Some(node.map_or(Known::Absent, Known::Yes))
    }

    /// Whether the machine's Node is Ready and was registered by this machine.
    pub fn own_node_ready(&self, number: u8) -> Known<bool> {
        match self.own_node(number) {
            Some(Known::Yes(node)) if node.number == number => node.ready().known(),
            Some(Known::Yes(_)) => Known::Yes(false),
            Some(Known::Absent) => Known::Absent,
            Some(Known::Unknown(unread)) => Known::Unknown(unread),
            None => Known::unknown("this node's Node", "no answer"),
        }
    }

    /// Whether the Node with this machine's name was registered with another password. An agent is refused in
    /// that case.
    pub fn password_differs(&self, machine: &Machine, cluster: usize) -> bool {
        let registered = machine.k3s.as_ref().is_none_or(|k3s| k3s.registered);
        let node = self.etcds[cluster].kube.nodes.get(&machine.name);
        !registered
            && node.is_some_and(|node| node.password.is_some() && node.password != machine.disk.password)
    }

    /// Runs one step: kubelets register and report, and the controllers track silence and delete Nodes.
    pub fn kubernetes(&mut self) {
        let now = self.now;
        let mut apis = self.apis();
        let of = |apis: &[Option<usize>], number: u8| apis[usize::from(number) - 1];
        for cluster in 0..self.etcds.len() {
            let members = &self.etcds[cluster].members;
            let works = members.iter().any(|m| of(&apis, m.number) == Some(cluster));
            let kube = &mut self.etcds[cluster].kube;
            let since = kube.worked.replace(now).map_or(Duration::ZERO, |at| now - at);
            if !works {
                continue;
            }
            for node in kube.nodes.values_mut() {
                if node.silent < KUBELET_TIMEOUT {
                    node.last_ready = now;
                }
                node.silent = node.silent.saturating_add(since);
            }
            if self.finish_deletions(cluster) {
                apis = self.apis();
            }
        }
        for number in 1..=self.machines.len() as u8 {
            if self.machines[usize::from(number) - 1].k3s.is_some()
                && let Some(cluster) = self.reaches_by(number, |number| of(&apis, number))
            {
                self.kubelet(number, cluster);
            }
        }
        self.follow(&apis);
    }

    fn kubelet(&mut self, number: u8, cluster: usize) {
        let drawn = self.dice.next() | 1;
        let unlabelled = self.heals.is_some() && (drawn >> 8).is_multiple_of(100);
        let machine = &mut self.machines[usize::from(number) - 1];
        let Some(k3s) = &mut machine.k3s else { return };
        let member = match machine.disk.data {
            Data::Server { member, .. } => Some(member),
            Data::Empty | Data::Agent { .. } => None,
        };
        let kube = &mut self.etcds[cluster].kube;
        let name = &machine.name;
        if k3s.registered {
            // A kubelet whose Node was deleted registers again only when it starts again.
            if let Some(node) = kube.nodes.get_mut(name).filter(|node| node.number == number) {
                if node.silent >= KUBELET_TIMEOUT {
                    machine.next = machine.next.min(self.now);
                }
                node.silent = Duration::ZERO;
            }
            return;
        }
        let password = *machine.disk.password.get_or_insert(drawn);
        let node = kube.nodes.get(name);
        // For a server, a different password causes an event, not a refusal. A Node that is being deleted is
        // taken over as it is (kubelet, tryRegisterWithAPIServer).
        if node.is_some_and(|node| node.password.is_some_and(|known| known != password) && member.is_none()) {
            return;
        }
        kube.version += 1;
        let uid = kube.version;
        let node = kube.nodes.entry(name.clone()).or_insert(Node {
            uid,
            number,
            at: machine.at,
            password: None,
            kubelet: password,
            identity: None,
            worker: None,
            instance: None,
            order: None,
            keys: None,
            cordoned: false,
            member: None,
            silent: Duration::ZERO,
            last_ready: Instant::ZERO,
            deleting: None,
            unlabelled,
            freed: false,
        });
        node.password.get_or_insert(password);
        node.kubelet = password;
        node.number = number;
        node.at = machine.at;
        node.silent = Duration::ZERO;
        if member.is_some() {
            node.member = member;
            node.keys = Some(machine.maintenance.keys_loaded);
            node.unlabelled = unlabelled;
            if unlabelled {
                self.coverage.fault("label-missing");
            }
        }
        k3s.registered = true;
        machine.next = machine.next.min(self.now);
        self.say(number, || "its Node is registered".to_owned());
    }

    /// Completes the deletions that are due: another server removes the member, and then the Node disappears.
    /// Returns whether any was due.
    fn finish_deletions(&mut self, cluster: usize) -> bool {
        let now = self.now;
        let due: Vec<String> = self.etcds[cluster]
            .kube
            .nodes
            .iter()
            .filter(|(_, node)| node.deleting.is_some_and(|at| at <= now))
            .map(|(name, _)| name.clone())
            .collect();
        let any = !due.is_empty();
        for name in due {
            let Some(node) = self.etcds[cluster].kube.nodes.get(&name).cloned() else { continue };
            if let Some(id) = node.member.filter(|_| !node.unlabelled) {
                let other = |m: &crate::k3s::Member| m.id != id && self.api(m.number) == Some(cluster);
                if !self.etcds[cluster].members.iter().any(other) {
                    continue;
                }
                self.say(0, || format!("k3s removes the member of {name}"));
                self.remove_member(cluster, id);
            }
            self.etcds[cluster].kube.nodes.remove(&name);
            self.check_invariants();
        }
        any
    }

    /// Takes a member out of etcd. A scene may destroy another server at this moment.
    pub fn remove_member(&mut self, cluster: usize, id: u64) {
        // Only a member that takes part in the cluster receives the entry that removes it.
        if let Some(number) =
            self.etcds[cluster].members.iter().find(|one| one.id == id).map(|one| one.number)
            && self.member_up(number, cluster)
            && self.quorate(number, cluster)
        {
            self.machine(number).disk.removed_member = Some(id);
        }
        self.etcds[cluster].members.retain(|member| member.id != id);
        if let Some(number) = self.heals.as_mut().and_then(|heals| heals.doomed.take()) {
            self.destroy(number);
        }
    }

    /// Asks the API to delete a Node: its finalizer waits for the member.
    pub fn delete_node(&mut self, cluster: usize, name: &str) -> bool {
        // The Node may lack the data that k3s needs to find the member. k3s then retries until an operator
        // fixes it.
        let hangs = self.heals.is_some() && self.dice.below(50) == 0;
        let takes = if hangs {
            self.coverage.fault("deletion-hangs");
            self.note_fault();
            STUCK_DELETION_TIME
        } else {
            Duration::from_millis(200 + self.dice.below(6_000))
        };
        let at = self.now + takes;
        match self.etcds[cluster].kube.nodes.get_mut(name) {
            Some(node) => {
                node.deleting.get_or_insert(at);
                true
            }
            None => false,
        }
    }
}
