#cloud-config
# AWS: the token comes from the Parameter Store, by the instance's own role. Needs the aws command in the image.
# The same text for every machine of the group, for an image that carries muster and muster.service (docs/images.md).
write_files:
  - path: /etc/muster/muster.toml
    permissions: "0644"
    content: |
      servers = 3
      token-file = "/etc/muster/token"
      # Where peers are looked for: in this machine's own autoscaling group, whatever addresses it gives. The role may list it: main.tf.
      [discovery.aws]
      find = "group"
  - path: /var/lib/cloud/scripts/per-instance/muster-got-no-token
    permissions: "0755"
    content: |
      #!/bin/sh
      set -u
      umask 077
      fetch() {
        # Version 1 of the command does not ask the metadata service for the region.
        region=$(cloud-init query region 2>/dev/null) && [ -n "$region" ] && export AWS_DEFAULT_REGION="$region"
        aws ssm get-parameter --name /muster/token --with-decryption --query Parameter.Value --output text
      }
      tries=0
      until fetch >/etc/muster/token.part && [ -s /etc/muster/token.part ]; do
        tries=$((tries + 1))
        [ "$tries" -lt "${MUSTER_TRIES:-240}" ] || { rm -f /etc/muster/token.part; exit 1; }
        echo "muster: the parameter /muster/token cannot be read; looked again in 5 s" >&2
        sleep "${MUSTER_PAUSE:-5}"
      done
      mv /etc/muster/token.part /etc/muster/token
  - path: /var/lib/cloud/scripts/per-instance/muster-refused-its-configuration
    permissions: "0755"
    content: |
      #!/bin/sh
      exec muster config check
runcmd:
  # The second one leaves the cluster when this machine is powered off: one of a group does not come back.
  - [systemctl, enable, --now, --no-block, muster.service, muster-leave.service]
