//! A StatefulSet with local volumes. Its pods append lines, and acknowledge each one after a sync.

use std::collections::BTreeMap;
use std::sync::Mutex;

use muster_core::types::lock;
use serde_json::{Value, json};

use super::client::Client;
use super::schedule::FIRST_MACHINES;
use super::verdict::VolumeView;
use crate::host::Host;
use crate::pods;

const APP: &str = "volume";
/// Gives a pod a page that appends its query, and a page with all lines. A line that was torn by a power cut
/// does not spoil the next one.
const PAGES: &str = r#"cat > /www/cgi-bin/append <<'END'
#!/bin/sh
echo
printf '\n%s\n' "$QUERY_STRING" >> /data/lines && dd if=/dev/null of=/data/lines conv=notrunc,fsync && echo synced
END
cat > /www/cgi-bin/lines <<'END'
#!/bin/sh
echo
if [ ! -e /data/lines ] || cat /data/lines; then printf '\nend\n'; fi
END
chmod +x /www/cgi-bin/*"#;

/// One pod's volume.
#[derive(Debug, Clone, Default)]
struct Volume {
    machine: String,
    acknowledged: Vec<String>,
}

/// The volumes that have acknowledged a line, by the names of their pods.
#[derive(Debug, Default)]
pub(super) struct Volumes(Mutex<BTreeMap<String, Volume>>);

fn pod_names() -> impl Iterator<Item = String> {
    (0..FIRST_MACHINES).map(|number| format!("{APP}-{number}"))
}

/// The StatefulSet, with a pod for each of the first machines.
pub(super) fn stateful_set() -> Value {
    let mut set = pods::deployment(APP, FIRST_MACHINES.into(), PAGES);
    set["kind"] = json!("StatefulSet");
    let spec = &mut set["spec"];
    spec["podManagementPolicy"] = json!("Parallel");
    spec["volumeClaimTemplates"] = json!([{
        "metadata": { "name": "data" },
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "16Mi" } } },
    }]);
    let pod = &mut spec["template"]["spec"];
    // A pod is bound to the machine of its volume, wherever the others are.
    pod["topologySpreadConstraints"][0]["whenUnsatisfiable"] = json!("ScheduleAnyway");
    // Like a database, it keeps Kubernetes's five minutes of patience with its Node.
    pod["tolerations"] = json!([]);
    pod["containers"][0]["volumeMounts"] = json!([{ "name": "data", "mountPath": "/data" }]);
    set
}

impl Volumes {
    /// Offers a line to every pod, and remembers where it is acknowledged.
    pub fn append(&self, client: &Client, servers: &[Host], machines: &[Host], number: u64) {
        let line = format!("line-{number}-whole");
        for pod in client.pods(servers, APP).unwrap_or_default() {
            let answer = client.page(machines, &pod, &format!("/cgi-bin/append?{line}"));
            if answer.is_some_and(|answer| answer.trim() == "synced") {
                let new = || Volume { machine: pod.node, acknowledged: Vec::new() };
                lock(&self.0).entry(pod.name).or_insert_with(new).acknowledged.push(line.clone());
            }
        }
    }

    pub fn observe(&self, client: &Client, servers: &[Host], machines: &[Host]) -> Vec<VolumeView> {
        let mut before = lock(&self.0).clone();
        let pods = client.pods(servers, APP).unwrap_or_default();
        let view = |name: String| {
            let pod = pods.iter().find(|pod| pod.name == name);
            let page = pod.and_then(|pod| client.page(machines, pod, "/cgi-bin/lines"));
            let lines = page.filter(|page| page.ends_with("\nend\n"));
            VolumeView {
                acknowledged: before.remove(&name).unwrap_or_default().acknowledged,
                lines: lines.map(|page| page.lines().map(str::to_owned).collect()),
                pod: name,
            }
        };
        pod_names().map(view).collect()
    }

    /// The pods whose volumes are on this machine.
    pub fn pods_on(&self, host: &Host) -> Vec<String> {
        let volumes = lock(&self.0);
        volumes.iter().filter(|(_, volume)| volume.machine == host.name).map(|(pod, _)| pod.clone()).collect()
    }

    /// Forgets the volume of a pod, because the operator has destroyed its disk.
    pub fn forget(&self, pod: &str) {
        lock(&self.0).remove(pod);
    }

    pub fn acknowledged_lines(&self) -> usize {
        lock(&self.0).values().map(|volume| volume.acknowledged.len()).sum()
    }
}

/// The command with which an operator gives a pod a new volume.
pub(super) fn replace_command(pod: &str) -> String {
    let delete = "k3s kubectl delete --ignore-not-found";
    format!("{delete} --wait=false pvc data-{pod} && {delete} --force pod {pod}")
}
