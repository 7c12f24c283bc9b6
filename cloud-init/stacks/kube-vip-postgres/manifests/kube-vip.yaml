apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: { name: kube-vip, namespace: kube-system }
spec:
  repo: https://kube-vip.github.io/helm-charts
  chart: kube-vip
  version: 0.11.2
  failurePolicy: retry
  valuesContent: |
    image: { tag: v1.3.3 }
    priorityClassName: system-node-critical
    env:
      # Muster holds the address of the API.
      cp_enable: "false"
      lb_enable: "false"
      svc_enable: "true"
      svc_election: "true"
      # Services without kube-vip's class, such as Traefik's, stay with ServiceLB.
      lb_class_only: "true"
    envValueFrom:
      vip_nodename: { fieldRef: { fieldPath: spec.nodeName } }
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: { name: kube-vip-cloud-provider, namespace: kube-system }
spec:
  repo: https://kube-vip.github.io/helm-charts
  chart: kube-vip-cloud-provider
  version: 0.2.11
  failurePolicy: retry
  valuesContent: |
    image: { repository: ghcr.io/kube-vip/kube-vip-cloud-provider }
    enableloadbalancerClass: true
    cm:
      data:
        # Change this to free addresses in the machines' network.
        range-global: 10.0.0.201-10.0.0.220
