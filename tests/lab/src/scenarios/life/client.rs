//! The cluster's user: it writes all the time, runs pods, and asks k3s and the pods directly, never Muster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use muster_core::types::{Secret, lock};
use muster_sys::edge::http::{ClientCertificate, Credentials, HttpRequest, HttpResponse, Trust, WriteMode};
use serde_json::{Value, json};

use super::uptime::{Listed, Visit};
use super::verdict::{AddOns, Listing, Observation, ServerView, Writes};
use super::volumes::Volumes;
use crate::add_ons::RESOLVES;
use crate::host::Host;
use crate::net::Net;
use crate::pods::{self, POD_PORT};
use crate::{probe, wire};

/// The number of web pods.
pub(super) const WEB_PODS: usize = 3;
const NAMESPACE: &str = "/api/v1/namespaces/default";
const TLS: &str = "/var/lib/rancher/k3s/server/tls";
const API_TIMEOUT: Duration = Duration::from_secs(5);
const POD_TIMEOUT: Duration = Duration::from_secs(3);
/// One in this many writes is a Secret.
const SECRET_INTERVAL: u64 = 5;
/// Gives a pod a page that asks the addresses in its query, and lists those that answer.
const REACH_PAGE: &str = r#"cat > /www/cgi-bin/reach <<'END'
#!/bin/sh
echo
for ip in $(echo "$QUERY_STRING" | tr , ' '); do (timeout 2 wget -qO /dev/null "http://$ip:8080/" && echo "$ip") & done
wait
END
chmod +x /www/cgi-bin/reach"#;

/// A pod that has an address.
#[derive(Debug)]
pub(super) struct Pod {
    pub name: String,
    pub node: String,
    address: String,
}

pub(super) struct Client {
    net: Net,
    trust: Trust,
    certificate: ClientCertificate,
    pub acknowledged: Mutex<Writes>,
}

/// The disruption budget of the web pods.
pub(super) fn budget(min_available: usize) -> Value {
    json!({
        "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": { "name": "web" },
        "spec": { "minAvailable": min_available, "selector": { "matchLabels": { "app": "web" } } },
    })
}

/// Web pods that start slowly, their budget, and a pod on every machine that probes the network.
pub(super) fn workload() -> [Value; 3] {
    let resolve_page = format!(
        "printf '#!/bin/sh\\necho\\n%s && echo resolved\\n' '{RESOLVES}' > /www/cgi-bin/resolve\nchmod +x /www/cgi-bin/resolve"
    );
    let mut probe = pods::web_pod("probe", &format!("{REACH_PAGE}\n{resolve_page}"));
    probe["spec"]["tolerations"] = json!([{ "operator": "Exists" }]);
    probe["spec"]["priorityClassName"] = json!("system-node-critical");
    let probes = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": "probe" },
        "spec": { "selector": { "matchLabels": { "app": "probe" } }, "template": probe },
    });
    [pods::deployment("web", WEB_PODS, "sleep 10"), budget(WEB_PODS - 1), probes]
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list["items"].as_array().into_iter().flatten()
}

impl Client {
    /// A client with the administrator's certificate of this server.
    pub fn new(net: Net, server: &Host) -> Result<Self> {
        let file = |name: &str| server.read_as_mounted(&format!("{TLS}/{name}"));
        let certificate =
            ClientCertificate::new(&file("client-admin.crt")?, &Secret::new(file("client-admin.key")?));
        let trust = Trust::Only(file("server-ca.crt")?.into_bytes());
        Ok(Self { net, trust, certificate, acknowledged: Mutex::default() })
    }

    pub fn request(&self, address: &str, path: &str, create: Option<&Value>) -> Result<HttpResponse> {
        self.send(address, path, WriteMode::Create, create)
    }

    /// Writes the object, or reads the path if there is none.
    pub fn send(
        &self,
        address: &str,
        path: &str,
        mode: WriteMode,
        object: Option<&Value>,
    ) -> Result<HttpResponse> {
        let url = format!("https://{address}:6443{path}");
        wire::on_switch(&self.net, || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let (http, credentials) = (wire::client(), Credentials::Certificate(&self.certificate));
            let ask = HttpRequest {
                url: &url,
                trust: &self.trust,
                credentials,
                timeout: API_TIMEOUT,
                max_body_bytes: 256 << 20,
            };
            Ok(match object {
                Some(object) => runtime.block_on(http.write(mode, &ask, object.to_string().into_bytes()))?,
                None => runtime.block_on(http.get(&ask))?,
            })
        })
    }

    fn get(&self, server: &Host, path: &str) -> Result<Value> {
        let answer = self.request(&server.address(), path, None)?;
        ensure!(answer.status == 200, "status {}: {}", answer.status, answer.excerpt());
        Ok(serde_json::from_slice(&answer.body)?)
    }

    fn get_from_any(&self, servers: &[Host], path: &str) -> Option<Value> {
        servers
            .iter()
            .filter(|server| server.running().is_some())
            .find_map(|server| self.get(server, path).ok())
    }

    /// Creates a ConfigMap or a Secret whose content is its name.
    pub fn create(&self, address: &str, resource: &str, name: &str) -> Result<()> {
        let object =
            json!({ "metadata": { "name": name }, "data": { "name": BASE64_STANDARD.encode(name) } });
        let answer = self.request(address, &format!("{NAMESPACE}/{resource}"), Some(&object))?;
        ensure!(answer.status == 201, "status {}: {}", answer.status, answer.excerpt());
        Ok(())
    }

    /// Tries the write with this number once, and remembers it if it is acknowledged.
    pub fn write(&self, address: &str, number: u64) {
        let (name, is_secret) = (format!("write-{number}"), number.is_multiple_of(SECRET_INTERVAL));
        if self.create(address, if is_secret { "secrets" } else { "configmaps" }, &name).is_ok() {
            let mut writes = lock(&self.acknowledged);
            if is_secret { writes.secrets.push(name) } else { writes.config_maps.push(name) }
        }
    }

    /// The ConfigMaps or Secrets that a server reads with their written content.
    pub fn list(&self, server: &Host, resource: &str) -> Listing {
        let list =
            self.get(server, &format!("{NAMESPACE}/{resource}")).map_err(|error| format!("{error:#}"))?;
        let intact = |object: &Value| {
            let name = object["metadata"]["name"].as_str()?;
            (object["data"]["name"] == BASE64_STANDARD.encode(name)).then(|| name.to_owned())
        };
        Ok(items(&list).filter_map(intact).collect())
    }

    /// The identity of the cluster that a server serves.
    pub fn cluster(&self, server: &Host) -> Result<String> {
        let namespace = self.get(server, "/api/v1/namespaces/kube-system")?;
        Ok(namespace["metadata"]["uid"].as_str().context("kube-system has no UID")?.to_owned())
    }

    /// The Nodes by name; none if no server answers.
    pub fn nodes(&self, servers: &[Host]) -> BTreeMap<String, Value> {
        let list = self.get_from_any(servers, "/api/v1/nodes").unwrap_or_default();
        items(&list)
            .filter_map(|node| Some((node["metadata"]["name"].as_str()?.to_owned(), node.clone())))
            .collect()
    }

    /// The pods of an app; `None` if no server answers.
    pub fn pods(&self, servers: &[Host], app: &str) -> Option<Vec<Pod>> {
        let query = format!("labelSelector=app%3D{app}&fieldSelector=status.phase%3DRunning");
        let list = self.get_from_any(servers, &format!("{NAMESPACE}/pods?{query}"))?;
        let pod = |pod: &Value| {
            let (node, address) = (pod["spec"]["nodeName"].as_str()?, pod["status"]["podIP"].as_str()?);
            Some(Pod {
                name: pod["metadata"]["name"].as_str()?.to_owned(),
                node: node.to_owned(),
                address: address.to_owned(),
            })
        };
        Some(items(&list).filter_map(pod).collect())
    }

    /// A page of a pod, asked from the pod's own machine.
    pub fn page(&self, machines: &[Host], pod: &Pod, path: &str) -> Option<String> {
        let host = machines.iter().find(|host| host.name == pod.node && host.running().is_some())?;
        let url = format!("http://{}:{POD_PORT}{path}", pod.address);
        String::from_utf8(wire::get(&self.net, Some(host.index), &url, POD_TIMEOUT).ok()?).ok()
    }

    /// `None` if no server answers.
    pub fn list_applications(&self, servers: &[Host]) -> Option<Listed> {
        let pods = self.get_from_any(servers, &format!("{NAMESPACE}/pods"))?;
        Some(Listed { pods, nodes: self.nodes(servers) })
    }

    pub fn visit(&self, from: &Host, visit: &Visit) -> bool {
        let url = format!("http://{}:{POD_PORT}/", visit.address);
        wire::get(&self.net, Some(from.index), &url, POD_TIMEOUT).is_ok()
    }

    /// How many web pods answer; `None` if no server lists them.
    pub fn answering_web_pods(&self, servers: &[Host], machines: &[Host]) -> Option<usize> {
        let pods = self.pods(servers, "web")?;
        Some(pods.iter().filter(|pod| self.page(machines, pod, "/").is_some()).count())
    }

    fn unreached(&self, servers: &[Host], machines: &[Host]) -> Vec<(String, String)> {
        let pods = self.pods(servers, "probe").unwrap_or_default();
        let pod_of = |host: &Host| pods.iter().find(|pod| pod.node == host.name);
        let query = pods.iter().map(|pod| pod.address.as_str()).collect::<Vec<_>>().join(",");
        let from_one = |from: &Host| {
            let page =
                pod_of(from).and_then(|pod| self.page(machines, pod, &format!("/cgi-bin/reach?{query}")));
            let reaches = |to: &&Host| {
                pod_of(to)
                    .zip(page.as_ref())
                    .is_some_and(|(pod, page)| page.lines().any(|line| line == pod.address))
            };
            Some(Vec::from_iter(
                machines.iter().filter(|to| !reaches(to)).map(|to| (from.name.clone(), to.name.clone())),
            ))
        };
        in_parallel(machines, from_one).concat()
    }

    fn add_ons(&self, servers: &[Host], machines: &[Host], volumes: &Volumes) -> AddOns {
        let probes = self.pods(servers, "probe").unwrap_or_default();
        let resolves = |host: &Host| {
            let pod = probes.iter().find(|pod| pod.node == host.name);
            let page = pod.and_then(|pod| self.page(machines, pod, "/cgi-bin/resolve"));
            page.is_some_and(|page| page.trim() == "resolved")
        };
        let metrics = self.get_from_any(servers, "/apis/metrics.k8s.io/v1beta1/nodes").unwrap_or_default();
        let is_measured = |name: &String| items(&metrics).any(|node| node["metadata"]["name"] == *name);
        AddOns {
            without_names: in_parallel(machines, |host| (!resolves(host)).then(|| host.name.clone())),
            without_metrics: machines
                .iter()
                .map(|host| host.name.clone())
                .filter(|name| !is_measured(name))
                .collect(),
            volumes: volumes.observe(self, servers, machines),
            is_site_down: false,
        }
    }

    /// A machine's answers as a server; `None` if it has no etcd that answers.
    fn server_view(&self, host: &Host) -> Option<ServerView> {
        let voters: BTreeSet<String> = probe::members(host).ok()?.voting_nodes().into_iter().collect();
        Some(ServerView {
            name: host.name.clone(),
            voters,
            cluster: self.cluster(host).ok(),
            config_maps: self.list(host, "configmaps"),
            secrets: self.list(host, "secrets"),
        })
    }

    /// Asks everything that the checks need. `acknowledged` was read before.
    pub fn observe(&self, machines: &[Host], acknowledged: Writes, volumes: Option<&Volumes>) -> Observation {
        let views = in_parallel(machines, |host| self.server_view(host));
        let answers =
            |host: &&Host| views.iter().any(|view| view.name == host.name && view.config_maps.is_ok());
        let servers: Vec<Host> = machines.iter().filter(answers).cloned().collect();
        let nodes = self.nodes(&servers);
        let machines_where = |test: fn(&Value) -> bool| {
            let names = machines.iter().map(|host| host.name.clone());
            names.filter(|name| test(nodes.get(name).unwrap_or(&Value::Null))).collect()
        };
        Observation {
            acknowledged,
            not_ready: machines_where(|node| !probe::is_ready(node)),
            cordoned: machines_where(|node| node["spec"]["unschedulable"] == true),
            unreached: self.unreached(&servers, machines),
            missing_web_pods: WEB_PODS
                .saturating_sub(self.answering_web_pods(&servers, machines).unwrap_or(0)),
            add_ons: volumes.map(|volumes| self.add_ons(&servers, machines, volumes)).unwrap_or_default(),
            servers: views,
        }
    }
}

/// The answers of all hosts that have one. A silent host costs one timeout, not one each.
pub(super) fn in_parallel<T: Send>(hosts: &[Host], ask: impl Fn(&Host) -> Option<T> + Sync) -> Vec<T> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(|| ask(host))).collect();
        let joined = threads.into_iter().map(|thread| thread.join());
        joined.filter_map(|answer| answer.unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    })
}
