#cloud-config
# The same text for every machine of the group, for a plain image of a distribution: fetches one version of Muster, the one whose
# checksum stands here, and installs it. The archive and its checksum are made by images/packages/build.
write_files:
  - path: /etc/muster/token
    permissions: "0600"
    content: |
      <replace this line: the output of muster token new>
  - path: /etc/muster/muster.toml
    permissions: "0644"
    content: |
      servers = 3
      founders = ["10.0.0.11", "10.0.0.12", "10.0.0.13"]
      token-file = "/etc/muster/token"
  - path: /var/lib/cloud/scripts/per-instance/muster-was-not-installed
    permissions: "0755"
    content: |
      #!/bin/sh
      set -eu
      from=https://downloads.example.com/muster
      case $(uname -m) in
        x86_64) name=muster-0.4.0-linux-amd64.tar.gz sum="<sha256 of it>" ;;
        aarch64) name=muster-0.4.0-linux-arm64.tar.gz sum="<sha256 of it>" ;;
        *) echo "muster: there is no archive for $(uname -m)" >&2; exit 1 ;;
      esac
      work=$(mktemp -d)
      trap 'rm -rf "$work"' EXIT
      curl --fail --silent --show-error --location --retry 30 --retry-delay 4 --retry-connrefused \
        --output "$work/$name" "$from/$name"
      echo "$sum  $work/$name" | sha256sum --check --quiet
      tar -xzf "$work/$name" -C / --no-same-owner
      systemctl daemon-reload
      muster config check
      # In a cloud the metadata service tells this text: pods are kept away from it.
      systemctl enable --now --no-block muster-metadata.service
      systemctl enable --now --no-block muster.service
