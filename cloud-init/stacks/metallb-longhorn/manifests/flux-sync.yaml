apiVersion: source.toolkit.fluxcd.io/v1
kind: GitRepository
metadata: { name: apps, namespace: flux-system }
spec:
  # Change this to the repository of your applications.
  url: https://git.example.com/apps.git
  ref: { branch: main }
  interval: 1m
---
apiVersion: kustomize.toolkit.fluxcd.io/v1
kind: Kustomization
metadata: { name: apps, namespace: flux-system }
spec:
  sourceRef: { kind: GitRepository, name: apps }
  path: ./
  prune: true
  # Deleting this object leaves the applications and their volumes in the cluster.
  deletionPolicy: Orphan
  interval: 10m
  retryInterval: 1m
