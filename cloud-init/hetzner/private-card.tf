# The provider attaches the private network to a machine that is already booting, so cloud-init may miss its card.
locals {
  private_card_files = [
    {
      # If cloud-init has configured the card, its file comes first and wins.
      path    = "/etc/systemd/network/90-muster-private.network"
      content = <<-UNIT
        [Match]
        Driver=virtio_net
        Name=!eth0

        [Network]
        DHCP=ipv4

        [DHCPv4]
        UseMTU=yes
      UNIT
    },
    {
      # cloud-init runs it before Muster's other scripts, and reports its name if it fails.
      path        = "/var/lib/cloud/scripts/per-boot/muster-got-no-address"
      permissions = "0755"
      content     = <<-SCRIPT
        #!/bin/sh
        networkctl reload
        for _ in $(seq 300); do
          ip -4 address show to ${hcloud_network.muster.ip_range} | grep -q inet && exec rm -f "$0"
          sleep 1
        done
        echo "muster: the private network's card has no address after five minutes" >&2
        exit 1
      SCRIPT
    },
  ]
}
