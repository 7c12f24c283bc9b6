# Adds this deployment's values to user-data.yaml, which is generated.
locals {
  roles          = toset(var.workers > 0 || length(var.pools) > 0 ? ["server", "worker"] : ["server"])
  program_sha256 = var.program == null ? "" : filesha256(var.program)

  # Only the modules in a release's archive have this file. It tells the scripts where that release's programs are.
  release_variables = var.program == null ? try(split("\n", trimspace(file("${path.module}/release.env"))), []) : []
  installs_program  = var.program != null || (var.image == null && length(local.release_variables) > 0)

  settings = { for role in local.roles : role => concat(
    [
      "servers = ${var.servers}",
      "founding = \"${var.founding}\"",
      # The firewall closes its port on the public interface.
      "k3s.flannel-backend = \"vxlan\"",
    ],
    var.k3s_version == null ? [] : ["k3s.version = \"${var.k3s_version}\""],
    role == "worker" ? ["role = \"agent\""] : [],
    [
      "healing.forget-agents-s = 3600",
      # The zone and the provider ID, from the metadata service.
      "discovery.hetzner.find = \"none\"",
    ],
    role == "server" ? local.backup_settings : [],
  ) }

  # A shell reads these lines.
  script_variables = { for role in local.roles : role => [
    "program_sha256='${local.program_sha256}'",
    "program_url='${replace(var.program_url, "'", "'\\''")}'",
  ] }

  tokens = { server = var.token, worker = var.worker_token }
  generated_files = [
    for entry in yamldecode(file("${path.module}/user-data.yaml")).write_files : entry
    if entry.path != "/etc/muster/token"
  ]

  # Puts the server's public address on the API's certificate. It is known only once the server exists.
  name_addresses = <<-SCRIPT
    own=$(ip -4 route get 192.0.2.1 | sed -n 's/.* src \([0-9.]*\).*/"\1"/p')
    mkdir -p /etc/muster/conf.d
    echo 'k3s.tls-san = ["${var.public ? hcloud_load_balancer.api.ipv4 : local.balancer_ip}",' "$own]" >/etc/muster/conf.d/10-addresses.toml
  SCRIPT

  user_data = { for key, group in local.groups : key => [for address in group.addresses : join("\n", ["#cloud-config", yamlencode({
    bootcmd = [local.name_addresses]
    write_files = concat(local.generated_files, local.private_card_files, group.role == "server" ? concat(local.backup_files, local.driver_files) : [], local.pool_files[key], [
      { path = "/etc/muster/token", content = local.tokens[group.role], permissions = "0600" },
      # Muster waits for this address, and never joins with the public one.
      { path = "/etc/muster/conf.d/15-node-ip.toml", content = "node-ip = \"${address}\"" },
      { path = "/etc/muster/conf.d/20-terraform.toml", content = join("\n", local.settings[group.role]) },
      { path = "/etc/muster/conf.d/30-settings.toml", content = var.settings },
      { path = "/var/lib/cloud/muster/20-terraform.env", content = join("\n", concat(local.script_variables[group.role], local.release_variables)), permissions = "0600" },
    ])
  })])] }
}
