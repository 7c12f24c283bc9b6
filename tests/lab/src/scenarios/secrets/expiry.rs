//! Certificates and CAs reach their end.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use crate::host::Host;
use crate::lab::Lab;
use crate::scenarios::Scenario;
use crate::scenarios::context::Context;
use crate::scenarios::healing::heal::role;
use crate::scenarios::reports::health_k3s::{finding, gone, told};
use crate::scenarios::upgrades::ageing::add_agent;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("certificates-expired", "the certificates of a running server and agent expire, and both return without a command", expired).long(),
    Scenario::new("ca-warning", "a CA with ten days left is reported, and restarts nothing", |ctx| start_with_ending_ca(ctx).map(drop))
        .long()
        .real_only("it gives k3s its own CAs"),
    Scenario::new("ca-ends", "a CA with ten days left is renewed; then a machine joins and a backup restores", renew_ca)
        .long()
        .with_variable(ROTATE_CA)
        .real_only("the stand-in has no rotate-ca"),
    Scenario::new("api-certificate", "the names of 500 former servers in the API's certificate are reported, and the manual's steps drop them", shrink_api_certificate)
        .long()
        .real_only("the stand-in's certificate keeps no names"),
];

/// The steps in `docs/ageing.md`.
const REPLACE_API_CERTIFICATE: &str = r#"set -e
k3s kubectl -n kube-system patch secret k3s-serving --type=json -p \
  '[{"op":"replace","path":"/metadata/annotations","value":{"listener.cattle.io/static":"true"}}]'
sleep 10
k3s kubectl -n kube-system annotate secret k3s-serving listener.cattle.io/static-"#;

/// Names a copy of k3s's `rotate-default-ca-certs.sh`.
const ROTATE_CA: &str = "MUSTER_LAB_ROTATE_CA";
const DATA: &str = "/var/lib/rancher/k3s";

/// Signs a client certificate again, so that it ends now. k3s signs for whole days only.
pub(crate) fn expire(server: &Host, host: &Host, name: &str) -> Result<()> {
    let path = format!("{DATA}/{name}.crt");
    let request = host.shell(&format!(
        "openssl x509 -x509toreq -copy_extensions copy -ext keyUsage,extendedKeyUsage -in {path} -key {DATA}/{name}.key"
    ))?;
    server.write("/run/request.pem", request)?;

    let signed = server.shell(&format!(
        "cd {DATA}/server/tls && openssl x509 -req -in /run/request.pem -copy_extensions copy \
         -CA client-ca.crt -CAkey client-ca.key -days 0 && cat client-ca.crt"
    ))?;
    host.write(&path, signed)
}

fn expired(ctx: &mut Context) -> Result<()> {
    const KUBELET: &str = "agent/client-kubelet";
    let lab = ctx.cluster().servers(1).agents(1).up()?;
    let server = lab.hosts.iter().find(|host| role(host) == "server").context("no server")?;

    expire(server, server, "server/tls/client-admin")?;
    for host in &lab.hosts {
        expire(server, host, KUBELET)?;
    }

    let began = Instant::now();
    for host in &lab.hosts {
        let is_valid = format!("openssl x509 -checkend 86400 -in {DATA}/{KUBELET}.crt");
        ctx.until(&format!("{} has a new certificate", host.name), 120, || Ok(host.shell(&is_valid).ok()))?;
    }
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ctx.fact_seconds("returned_seconds", began);
    Ok(())
}

fn start_with_ending_ca(ctx: &mut Context) -> Result<Lab> {
    let lab = ctx.cluster().without_muster().unwatched().start()?;
    let server = lab.hosts[0].clone();
    server.booted(ctx.limit(30))?;
    server.shell(&format!(
        "set -e; mkdir -p {DATA}/server/tls; cd {DATA}/server/tls
         for ca in server client; do
           openssl ecparam -name prime256v1 -genkey -noout -out $ca-ca.key
           openssl req -x509 -days 10 -subj /CN=k3s-$ca-ca -key $ca-ca.key -out $ca-ca.crt
         done
         systemctl enable --now muster"
    ))?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    told(ctx, &server, "ca-ends", "renew-the-cas", 30)?;
    ensure!(finding(&server, "certificate-ends")?.is_none(), "a CA counts as a leaf");
    let log = server.shell("muster log")?;
    ensure!(!log.contains("restart"), "k3s was restarted for a CA: {log}");
    Ok(lab)
}

fn renew_ca(ctx: &mut Context) -> Result<()> {
    let script = std::fs::read(std::env::var_os(ROTATE_CA).context(ROTATE_CA)?).context(ROTATE_CA)?;
    let mut lab = start_with_ending_ca(ctx)?;
    let server = lab.hosts[0].clone();

    server.write("/run/rotate.sh", script)?;
    server.shell(&format!(
        "bash /run/rotate.sh >/dev/null && k3s certificate rotate-ca --path={DATA}/server/rotate-ca \
         && rm -r {DATA}/server/rotate-ca && systemctl restart k3s"
    ))?;
    gone(ctx, &server, "ca-ends", 30)?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    server.shell(REPLACE_API_CERTIFICATE)?;

    let newcomer = add_agent(ctx, &mut lab)?;
    newcomer.start()?;
    newcomer.booted(ctx.limit(30))?;
    newcomer.shell("systemctl enable --now muster")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;

    server.shell("muster backup now && kubectl label namespace default after=backup")?;
    server.shell("muster recover --from latest --yes --wait")?;
    ctx.formed(&lab, &lab.hosts, 1, 60)?;
    ensure!(
        !server.shell("kubectl get namespace default -o json")?.contains("\"backup\""),
        "nothing was restored"
    );
    Ok(())
}

fn shrink_api_certificate(ctx: &mut Context) -> Result<()> {
    const RULE: &str = "api-certificate-large";
    const SHOW: &str = "openssl s_client -connect 127.0.0.1:6443 </dev/null | openssl x509";
    let lab = ctx.cluster().servers(3).up()?;
    let server = &lab.hosts[0];

    // k3s signs a new certificate when it merges two lists, of which each lacks a name of the other.
    server.shell(
        "kubectl -n kube-system annotate secret k3s-serving listener.cattle.io/cn-localhost- $(for n in $(seq 500); do
           at=10.9.$((n / 250)).$((n % 250))
           echo listener.cattle.io/cn-$at=$at
           echo listener.cattle.io/cn-ip-10-9-100-$n.eu-west-1.former.invalid=ip-10-9-100-$n.eu-west-1.former.invalid
         done)",
    )?;
    told(ctx, server, RULE, "replace-the-apis-certificate", 60)?;
    ctx.fact("certificate_bytes", server.shell(&format!("{SHOW} -outform DER | wc -c"))?.trim());
    ensure!(server.shell(&format!("{SHOW} -text"))?.contains("former"), "the names were not added");

    server.shell(REPLACE_API_CERTIFICATE)?;
    for host in &lab.hosts {
        ctx.until(&format!("{} serves only the names in use", host.name), 30, || {
            let text = host.shell(&format!("{SHOW} -text"))?;
            let has_own = text.contains("10.43.0.1") && text.contains(&host.address().to_string());
            Ok((has_own && !text.contains("former")).then_some(()))
        })?;
        gone(ctx, host, RULE, 60)?;
    }
    ctx.formed(&lab, &lab.hosts, 3, 60).map(drop)
}
