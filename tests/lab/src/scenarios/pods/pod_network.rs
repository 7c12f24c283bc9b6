//! Machines whose pods start, and that do not reach the rest of the cluster.

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::pod_test::NEEDS_PODS;
use super::spread_add_ons::start_with_dns;
use crate::host::Host;
use crate::pods;
use crate::scenarios::{Context, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "pod-network",
        "a closed tunnel and pods without forwarding are reported until they are fixed; a network policy is no failure",
        break_network,
    )
    .after("add-ons-pods")
    .real_only(NEEDS_PODS)
    .long(),
    Scenario::new("pods-proxy", "a proxy between the API and the kubelets is named", add_proxy)
        .after("pod-network")
        .real_only(NEEDS_PODS)
        .long(),
    Scenario::new("pods-outside-names", "an air gap is quiet; a name server that only the machine uses and a search domain with a wildcard are reported, and the advice helps", change_name_server)
        .real_only(NEEDS_PODS).long(),
];

/// The reports of the pod test on a host, each with its advice.
pub(super) fn list_reports(host: &Host) -> Vec<String> {
    let reasons = host.status().unwrap_or_default().why.into_iter();
    let reports = reasons.filter(|why| ["pod-network", "pods-do-not-start"].contains(&&*why.rule));
    reports.map(|why| format!("{}: {}; {}", why.rule, why.detail, why.next)).collect()
}

pub(super) fn await_report(ctx: &mut Context, host: &Host, fact: &str, words: &[&str]) -> Result<()> {
    let began = Instant::now();
    let report = ctx.until(&format!("{} reports {words:?}", host.name), 40, || {
        Ok(list_reports(host).into_iter().find(|report| words.iter().all(|word| report.contains(word))))
    })?;
    ctx.fact_seconds(&format!("{fact}_seconds"), began);
    ctx.fact(fact, report);

    host.is_unhealthy("--all")?;
    Ok(())
}

pub(super) fn await_cure(ctx: &Context, hosts: &[Host]) -> Result<()> {
    ctx.until("nothing is reported", 12, || {
        Ok(hosts.iter().all(|host| list_reports(host).is_empty()).then_some(()))
    })
}

/// Requires that nothing is wrong for longer than a failed probe takes to be reported.
pub(super) fn stay_healthy(ctx: &Context, hosts: &[Host]) -> Result<()> {
    let check = || hosts.iter().try_for_each(|host| host.shell("muster health --all").map(drop));
    ctx.until("nothing is wrong", 20, || Ok(check().ok()))?;
    ctx.throughout(90, check)
}

fn break_network(ctx: &mut Context) -> Result<()> {
    let hosts = start_with_dns(ctx)?;
    let [server, agent] = &hosts;
    await_cure(ctx, &hosts)?;

    let closed_tunnel = "PREROUTING -t raw -p udp --dport 8472 -j DROP";
    agent.shell(&format!("iptables -I {closed_tunnel}"))?;
    await_report(ctx, agent, "tunnel", &["the pod coredns", &format!("a pod on {}", server.name), "8472"])?;
    agent.shell(&format!("iptables -D {closed_tunnel}"))?;
    await_cure(ctx, &hosts)?;

    // The machine itself still reaches everything.
    let no_forwarding = "FORWARD -t mangle -j DROP";
    agent.shell(&format!("iptables -I {no_forwarding} && systemctl restart muster"))?;
    await_report(ctx, agent, "forwarding", &["pods-do-not-start", "Service", "forwarding"])?;
    agent.is_unhealthy("--ready")?;
    ctx.until("the server reports it", 10, || Ok(list_reports(server).pop()))?;
    agent.shell(&format!("iptables -D {no_forwarding}"))?;
    await_cure(ctx, &hosts)?;

    let policy = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": { "name": "closed", "namespace": "kube-system" },
        "spec": { "podSelector": { "matchLabels": { "k8s-app": "kube-dns" } }, "policyTypes": ["Ingress", "Egress"] },
    });
    pods::apply(server, &[policy])?;
    agent.shell("systemctl restart muster")?;
    ctx.throughout(90, || {
        let reports = list_reports(agent);
        ensure!(reports.is_empty(), "{reports:?}");
        Ok(())
    })?;
    agent.shell("muster health --ready")?;
    server.shell("kubectl -n kube-system delete networkpolicy closed").map(drop)
}

fn add_proxy(ctx: &mut Context) -> Result<()> {
    let [server, _] = start_with_dns(ctx)?;

    server.write(
        "/root/refuse",
        "read -r _\nprintf 'HTTP/1.1 403 Forbidden\\r\\nContent-Length: 0\\r\\n\\r\\n'\n",
    )?;
    server.shell("systemd-run socat TCP-LISTEN:3128,fork,reuseaddr EXEC:'sh /root/refuse'")?;
    let proxy = format!("HTTPS_PROXY=http://{}:3128\nNO_PROXY=localhost,127.0.0.1\n", server.address());
    server.write("/etc/default/k3s", proxy)?;
    server.shell("systemctl restart --no-block k3s")?;

    await_report(ctx, &server, "proxy", &["does not reach the kubelet", "NO_PROXY lacks"])
}

fn change_name_server(ctx: &mut Context) -> Result<()> {
    const ADVICE: &str = "kubectl -n kube-system rollout restart deployment coredns";
    /// Answers every query, and has an address for every name.
    const NAME_SERVER: &str = "import socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(1500)
    question = query[12:query.index(0, 12) + 5]
    is_address = question[-3] == 1
    header = query[:2] + bytes([0x81, 0x80, 0, 1, 0, is_address, 0, 0, 0, 0])
    record = bytes([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4]) + socket.inet_aton(sys.argv[1])
    server.sendto(header + question + record * is_address, client)
";
    let hosts = start_with_dns(ctx)?;
    let server = &hosts[0];
    stay_healthy(ctx, &hosts).context("in an air gap")?;

    server.write("/root/names.py", NAME_SERVER)?;
    server.shell(&format!("systemd-run python3 /root/names.py {}", server.address()))?;
    for host in &hosts {
        host.write("/etc/resolv.conf", format!("nameserver {}\n", server.address()))?;
    }
    await_report(ctx, server, "outside", &["the pod coredns", "outside names", ADVICE])?;

    server.shell(ADVICE)?;
    await_cure(ctx, &hosts)?;

    server.shell(
        "cp /etc/resolv.conf /etc/muster/pods-resolv.conf && echo search home.test >> /etc/resolv.conf",
    )?;
    await_report(ctx, server, "search", &["search domain home.test", "resolv-conf"])?;

    server.shell("muster config set k3s.server-config.resolv-conf /etc/muster/pods-resolv.conf --yes")?;
    ctx.until("nothing is reported with the pods' own file", 40, || {
        let is_applied =
            server.shell("grep -r pods-resolv /var/lib/rancher/k3s/agent/etc/kubelet.conf.d").is_ok();
        Ok((is_applied && server.shell("muster health --all").is_ok()).then_some(()))
    })?;
    ctx.throughout(90, || {
        let reports = list_reports(server);
        ensure!(reports.is_empty(), "{reports:?}");
        Ok(())
    })
}
