# Adds this deployment's values to user-data.yaml, which is generated.
locals {
  roles          = toset(local.has_workers ? ["server", "worker"] : ["server"])
  has_workers    = var.workers > 0 || length(var.pools) > 0
  program_sha256 = var.program == null ? "" : filesha256(var.program)

  # Only the modules in a release's archive have this file. It tells the scripts where that release's programs are.
  release_variables = var.program == null ? try(split("\n", trimspace(file("${path.module}/release.env"))), []) : []
  installs_program  = var.program != null || (var.image == null && length(local.release_variables) > 0)

  settings = { for role in local.roles : role => concat(
    [
      "servers = ${var.servers}",
      "founding = \"${var.founding}\"",
      "k3s.tls-san = [\"${local.api_host}\"]",
    ],
    var.k3s_version == null ? [] : ["k3s.version = \"${var.k3s_version}\""],
    role == "worker" ? ["role = \"agent\""] : [],
    [
      "healing.forget-agents-s = 3600",
      "discovery.azure.find = \"tag:muster-cluster=${var.name}\"",
    ],
    role == "server" ? local.backup_settings : [],
  ) }

  # A shell reads these lines.
  script_variables = { for role in local.roles : role => [
    "program_sha256='${local.program_sha256}'",
    "program_url='${join("", azurerm_storage_blob.program[*].url)}'",
    "download_with=download_private",
    "secret='https://${replace(basename(var.vault), "'", "'\\''")}.vault.azure.net/secrets/${local.token_secrets[role]}'",
  ] }

  user_data = { for key, group in local.groups : key => join("\n", ["#cloud-config", yamlencode({
    write_files = concat(yamldecode(file("${path.module}/user-data.yaml")).write_files, local.driver_files[group.role], local.pool_files[key], [
      { path = "/etc/muster/conf.d/20-terraform.toml", content = join("\n", local.settings[group.role]) },
      { path = "/etc/muster/conf.d/30-settings.toml", content = var.settings },
      { path = "/var/lib/cloud/muster/20-terraform.env", content = join("\n", concat(local.script_variables[group.role], local.release_variables)), permissions = "0600" },
    ])
  })]) }
}
