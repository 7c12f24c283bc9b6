//! Pods and volumes of scenarios. On a real k3s they are real. The stand-in only keeps their objects.

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::Context;
use super::pods::volumes::{patch, post};
use crate::host::Host;
use crate::pods;
use crate::setup::images::TEST_IMAGE;

fn pod(name: &str, host: &Host) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name },
        "spec": { "nodeName": host.name, "containers": [{ "name": "sleeps", "image": TEST_IMAGE }] }
    })
}

/// Starts a pod on a host. On a real k3s it waits until the pod runs.
pub(super) fn start_pod(ctx: &Context, server: &Host, name: &str, host: &Host) -> Result<()> {
    post(server, "namespaces/default/pods", &pod(name, host))?;
    ctx.until(&format!("the pod {name} runs on {}", host.name), 30, || {
        let pod: Value = serde_json::from_str(&server.shell(&format!("kubectl get pod {name} -o json"))?)?;
        Ok((!ctx.binaries.real || pod["status"]["phase"] == "Running").then_some(()))
    })
}

/// The names of the pods that are bound to a host.
pub(super) fn pods_on(server: &Host, host: &Host) -> Result<Vec<String>> {
    let list: Value =
        serde_json::from_str(&server.shell("kubectl get --raw /api/v1/namespaces/default/pods")?)?;
    let there =
        list["items"].as_array().into_iter().flatten().filter(|pod| pod["spec"]["nodeName"] == host.name);
    Ok(there.filter_map(|pod| pod["metadata"]["name"].as_str().map(str::to_owned)).collect())
}

/// Makes the Node of a host list an attached volume.
pub(super) fn attach_volume(ctx: &Context, server: &Host, host: &Host) -> Result<()> {
    if !ctx.binaries.real {
        let volume = json!({ "status": { "volumesAttached": [{ "name": "disk", "devicePath": "" }] } });
        return patch(server, &format!("nodes/{}/status", host.name), &volume);
    }
    // Kubernetes's own controller attaches and detaches it. The scenario plays the storage driver's attacher.
    let (modes, size) = (json!(["ReadWriteOnce"]), json!({ "storage": "1Gi" }));
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "disk" },
        "spec": { "accessModes": modes, "capacity": size, "csi": { "driver": "lab.invalid", "volumeHandle": "disk" } },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": "disk" },
        "spec": { "accessModes": modes, "resources": { "requests": size }, "storageClassName": "", "volumeName": "disk" },
    });
    let mut user = pod("uses-disk", host);
    user["spec"]["volumes"] = json!([{ "name": "disk", "persistentVolumeClaim": { "claimName": "disk" } }]);
    user["spec"]["containers"][0]["volumeMounts"] = json!([{ "name": "disk", "mountPath": "/disk" }]);
    pods::apply(server, &[volume, claim, user])?;
    let attachment = ctx.until("Kubernetes asks for the volume", 30, || {
        Ok(server.shell("kubectl get volumeattachments -o name")?.lines().next().map(str::to_owned))
    })?;
    let attached = json!({ "status": { "attached": true } });
    server.shell(&format!("kubectl patch {attachment} --subresource status --type merge -p '{attached}'"))?;
    ctx.until("the Node lists the volume", 30, || {
        let node = server.shell(&format!("kubectl get node {} -o json", host.name))?;
        let node: Value = serde_json::from_str(&node).context("the Node")?;
        Ok(node["status"]["volumesAttached"].is_array().then_some(()))
    })
}
