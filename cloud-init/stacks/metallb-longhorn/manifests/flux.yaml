apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: { name: flux, namespace: kube-system }
spec:
  repo: https://fluxcd-community.github.io/helm-charts
  chart: flux2
  version: 2.20.0
  targetNamespace: flux-system
  createNamespace: true
  failurePolicy: retry
  valuesContent: |
    imageAutomationController: { create: false }
    imageReflectionController: { create: false }
