apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: { name: metallb, namespace: kube-system }
spec:
  repo: https://metallb.github.io/metallb
  chart: metallb
  version: 0.16.2
  targetNamespace: metallb-system
  createNamespace: true
  failurePolicy: retry
  valuesContent: |
    # Only BGP needs FRR.
    frrk8s: { enabled: false }
