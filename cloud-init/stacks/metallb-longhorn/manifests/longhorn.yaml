apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: { name: longhorn, namespace: kube-system }
spec:
  repo: https://charts.longhorn.io
  chart: longhorn
  version: 1.13.1
  targetNamespace: longhorn-system
  createNamespace: true
  failurePolicy: retry
