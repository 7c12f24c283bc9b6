#cloud-config
# The same text for every machine of the group, for a plain Debian or Ubuntu image: the package from a repository of yours, signed
# with your key. The package starts Muster, because /etc/muster is there by then.
apt:
  sources:
    muster:
      source: "deb [signed-by=$KEY_FILE] https://packages.example.com/muster ./"
      key: |
        <replace this line: the public key of the repository, as gpg --armor --export gives it>
packages: [muster]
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
  - path: /var/lib/cloud/scripts/per-instance/muster-refused-its-configuration
    permissions: "0755"
    content: |
      #!/bin/sh
      exec muster config check
