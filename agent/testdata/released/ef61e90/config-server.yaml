# Written by muster for k3s server; changes are overwritten.
# Add keys with k3s.server-config in muster's configuration.
advertise-address: "10.77.0.1"
agent-token-file: "/etc/rancher/k3s/muster-agent-token"
cluster-cidr: "10.42.0.0/16"
cluster-domain: "cluster.local"
data-dir: "/var/lib/rancher/k3s"
disable:
  - "servicelb"
  - "traefik"
flannel-backend: "vxlan"
flannel-iface: "host0"
kubelet-arg:
  - "fail-cgroupv1=false"
node-ip: "10.77.0.1"
node-name: "node1"
server: "https://10.77.0.3:6443"
service-cidr: "10.43.0.0/16"
tls-san:
  - "10.77.0.1"
  - "node1"
token-file: "/etc/rancher/k3s/muster-server-token"
write-kubeconfig-mode: "0600"
# Checksum: 7c7fbca89a94b74e
