# Written by muster for k3s agent; changes are overwritten.
# Add keys with k3s.agent-config in muster's configuration.
data-dir: "/var/lib/rancher/k3s"
flannel-iface: "host0"
kubelet-arg:
  - "fail-cgroupv1=false"
node-ip: "10.77.0.4"
node-name: "node4"
server: "https://10.77.0.3:6443"
token-file: "/etc/rancher/k3s/muster-agent-token"
# Checksum: 9cecfbc92928d2dc
