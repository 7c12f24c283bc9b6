# Change both pools to free addresses in the machines' network.
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: { name: ingress }
spec:
  blocks: [{ start: 10.0.0.200, stop: 10.0.0.200 }]
  serviceSelector:
    matchLabels: { app.kubernetes.io/name: traefik }
---
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: { name: services }
spec:
  blocks: [{ start: 10.0.0.201, stop: 10.0.0.220 }]
  serviceSelector:
    matchExpressions:
      - { key: app.kubernetes.io/name, operator: NotIn, values: [traefik] }
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: { name: pools }
spec:
  loadBalancerIPs: true
  # A node hands its addresses over when Muster drains it. Otherwise they are down while it reboots.
  nodeSelector:
    matchExpressions: [{ key: muster.internal/cordoned, operator: DoesNotExist }]
