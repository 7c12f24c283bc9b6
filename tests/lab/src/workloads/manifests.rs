//! The objects of the workloads. No pod runs as root, and each has its volume at `/data`.

use anyhow::Result;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use super::image::{HAPROXY, IMAGE};
use crate::database::postgres;
use crate::host::Host;

pub(super) const DATABASE_PORT: u16 = 5432;
pub(super) const DATABASE_NODE_PORT: u16 = 30432;
pub(super) const HOST_PORT: u16 = 8081;

fn build_controller(kind: &str, name: &str, script: &str, port: &Value, volume: &Value) -> Value {
    let labels = json!({ "app": name });
    let container = json!({
        "name": "main", "image": IMAGE, "command": ["sh", "-ec", script], "ports": [port],
        "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
        "readinessProbe": { "tcpSocket": { "port": port["containerPort"] }, "periodSeconds": 3 },
    });
    let pod =
        json!({ "securityContext": { "runAsUser": 999 }, "containers": [container], "volumes": [volume] });

    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": { "name": name },
        "spec": { "selector": { "matchLabels": labels }, "template": { "metadata": { "labels": labels }, "spec": pod } },
    })
}

fn build_daemon_set(name: &str, script: &str, port: &Value) -> Value {
    build_controller("DaemonSet", name, script, port, &json!({ "name": "data", "emptyDir": {} }))
}

/// PostgreSQL on a local volume in a directory of this host, behind a LoadBalancer Service.
pub(crate) fn build_database(name: &str, host: &Host, directory: &str) -> Result<[Value; 4]> {
    let script = format!(
        "cd /data\n\
         if [ ! -d db ]; then\n\
           rm -rf new; {initdb} --data-checksums --no-locale -A trust new\n\
           echo 'host all all all trust' >> new/pg_hba.conf; sync new/pg_hba.conf; mv new db; sync .\n\
         fi\n\
         exec {server} -D db -h '*' -k '' -c jit=off -c shared_buffers=16MB",
        initdb = postgres("initdb")?.display(),
        server = postgres("postgres")?.display(),
    );
    let claimed = json!({ "name": "data", "persistentVolumeClaim": { "claimName": name } });
    let mut set =
        build_controller("StatefulSet", name, &script, &json!({ "containerPort": DATABASE_PORT }), &claimed);
    set["metadata"]["labels"] = json!({ "database": name });

    let size = json!({ "storage": "1Gi" });
    let on_host = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [host.name] });
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": set["metadata"],
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": size, "local": { "path": directory },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [on_host] }] } },
        },
    });
    let claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": set["metadata"],
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": size }, "storageClassName": "", "volumeName": name },
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "postgres" },
        "spec": {
            "type": "LoadBalancer", "selector": { "app": name },
            "ports": [{ "port": DATABASE_PORT, "nodePort": DATABASE_NODE_PORT }],
        },
    });
    Ok([volume, claim, set, service])
}

/// A pod on each machine that needs 20 seconds to stop. It serves the log of its starts and stops at a host port.
pub(crate) fn build_slow_pods() -> Value {
    let script = "exec 3>> /data/log; trap 'sleep 20; echo stopped >&3; exit' TERM; echo started >&3\n\
                  httpd -f -p 8080 -h /data & wait";
    build_daemon_set("slow", script, &json!({ "containerPort": 8080, "hostPort": HOST_PORT }))
}

/// A webhook that admits every pod. While none of its own pods answers, no other pod can be created.
pub(crate) fn build_webhook() -> Result<[Value; 3]> {
    const CONFIG: &str = r#"global
  maxconn 100
frontend admit
  mode http
  timeout client 30s
  option http-buffer-request
  bind :8443 ssl crt /data/tls.pem
  http-request return content-type application/json lf-string '{"apiVersion":"admission.k8s.io/v1","kind":"AdmissionReview","response":{"allowed":true,"uid":"%[req.body,json_query($.request.uid)]"}}'
"#;
    let signed = rcgen::generate_simple_self_signed(["webhook.default.svc".to_owned()])?;
    let certificate = signed.cert.pem();
    let key = signed.signing_key.serialize_pem();
    let script = format!(
        "cat > /data/tls.pem <<'END'\n{certificate}{key}END\ncat > /data/config <<'END'\n{CONFIG}END\n\
         trap exit TERM; {HAPROXY} -db -f /data/config & wait"
    );

    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": "webhook" },
        "spec": { "selector": { "app": "webhook" }, "ports": [{ "port": 443, "targetPort": 8443 }] },
    });
    let mut configuration = build_closed_webhook("webhook", "", "pods", "CREATE");
    let webhook = &mut configuration["webhooks"][0];
    webhook["clientConfig"]["caBundle"] = json!(STANDARD.encode(certificate));
    webhook["objectSelector"] =
        json!({ "matchExpressions": [{ "key": "app", "operator": "NotIn", "values": ["webhook"] }] });

    Ok([build_daemon_set("webhook", &script, &json!({ "containerPort": 8443 })), service, configuration])
}

/// The configuration of a webhook that fails closed. It calls the Service of the same name.
pub fn build_closed_webhook(name: &str, group: &str, resource: &str, operation: &str) -> Value {
    json!({
        "apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
        "metadata": { "name": name },
        "webhooks": [{
            "name": format!("{name}.lab.invalid"), "failurePolicy": "Fail", "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "clientConfig": { "service": { "namespace": "default", "name": name } },
            "rules": [{ "apiGroups": [group], "apiVersions": ["v1"], "operations": [operation], "resources": [resource] }],
        }],
    })
}
