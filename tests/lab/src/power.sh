# The power supply of one host: it boots the host again after a reboot, and keeps it silent while it is off.
# Arguments: the host's cgroup.procs files, `--`, and the command that boots it.
#
# This shell stays outside the host's cgroup, so it survives a freeze.

# The exit code of systemd-nspawn --keep-unit after a reboot.
REBOOT=133

boot() {
  sh -c 'while [ "$1" != -- ]; do echo $$ > "$1" || exit 90; shift; done; shift; exec "$@"' sh "$@"
}

# nspawn enables controllers in the cgroup that it starts in, and cgroup v2 then admits no process there.
renew_cgroup() {
  tries=100
  until [ ! -d "$BOOT_CGROUP" ] || find "$BOOT_CGROUP" -depth -type d -delete; do
    # The last processes of the previous boot may still be ending.
    [ $((tries -= 1)) -gt 0 ] || return 1
    sleep 0.1
  done
  mkdir "$BOOT_CGROUP"
}

# A real boot keeps no cgroup. In a v1 hierarchy, each dead container's would delay the kubelet by seconds.
remove_pod_cgroups() {
  while [ "$1" != -- ]; do
    find "${1%/*}" -depth -type d -path '*/kubepods*' -delete 2>/dev/null
    shift
  done
}

# The network namespace outlives the host. A real kernel keeps no rule, lease, Service address or pod network across a boot.
clear_network() {
  ip netns exec "$HOST_NAMESPACE" sh -c \
    'nft flush ruleset; ip -4 address flush dev host0 dynamic; ip -4 address flush dev host0 to 10.77.0.192/27
     for link in cni0 flannel.1 cilium_host cilium_vxlan; do ip link delete $link; done' 2>/dev/null
}

while ip -n "$SWITCH_NAMESPACE" link set "$PORT" up; do
  if [ -n "$CLEARS_NETWORK" ]; then clear_network; remove_pod_cgroups "$@"; fi
  # A shutdown syncs, and so does the making of an image. In a container, systemd leaves that out.
  for disk in $DISKS; do sync --file-system "$disk"; done
  { [ -z "$BOOT_CGROUP" ] || renew_cgroup; } && boot "$@"
  code=$?
  ip -n "$SWITCH_NAMESPACE" link set "$PORT" down
  # The floating address would stay on the card until its lifetime ends.
  ip -n "$HOST_NAMESPACE" address flush dev host0 dynamic deprecated
  if [ "$code" != "$REBOOT" ] || [ -e "$STAYS_OFF_FILE" ]; then exit "$code"; fi
done
