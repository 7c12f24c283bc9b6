apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: { name: cert-manager, namespace: kube-system }
spec:
  repo: https://charts.jetstack.io
  chart: cert-manager
  version: v1.22.0
  targetNamespace: cert-manager
  createNamespace: true
  failurePolicy: retry
  valuesContent: |
    crds: { enabled: true }
