apiVersion: v1
kind: Namespace
metadata: { name: database }
---
apiVersion: postgresql.cnpg.io/v1
kind: Cluster
metadata: { name: main, namespace: database }
spec:
  imageName: ghcr.io/cloudnative-pg/postgresql:19.0-system-trixie
  instances: 3
  storage: { size: 10Gi }
  # The volumes are local, so two instances that begin on one node would stay there.
  affinity: { podAntiAffinityType: required }
  postgresql:
    # A commit waits for one replica, and only a replica with all commits is promoted.
    synchronous: { method: any, number: 1, failoverQuorum: true }
  managed:
    services:
      # Remove this if only pods use the database.
      additional:
        - selectorType: rw
          serviceTemplate:
            metadata: { name: main-external }
            spec:
              type: LoadBalancer
              loadBalancerClass: kube-vip.io/kube-vip-class
