# Change both pools to free addresses in the machines' network.
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: { name: ingress, namespace: metallb-system }
spec:
  addresses: [10.0.0.200/32]
  serviceAllocation:
    serviceSelectors:
      - matchLabels: { app.kubernetes.io/name: traefik }
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: { name: services, namespace: metallb-system }
spec:
  addresses: [10.0.0.201-10.0.0.220]
  serviceAllocation:
    serviceSelectors:
      - matchExpressions:
          - { key: app.kubernetes.io/name, operator: NotIn, values: [traefik] }
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: { name: pools, namespace: metallb-system }
spec:
  ipAddressPools: [ingress, services]
