apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: { name: cilium, namespace: kube-system }
spec:
  repo: https://helm.cilium.io
  chart: cilium
  version: 1.20.6
  failurePolicy: retry
  # Install it before the cluster has a pod network.
  bootstrap: true
  valuesContent: |
    kubeProxyReplacement: true
    # Every k3s node offers the API here: a server its own, an agent a balancer over all servers.
    k8sServiceHost: 127.0.0.1
    k8sServicePort: 6444
    # Use k3s's pod network. Cilium's default, 10.0.0.0/8, overlaps with many networks of nodes.
    ipam: { mode: kubernetes }
    l2announcements: { enabled: true }
