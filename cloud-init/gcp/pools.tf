# The groups of machines: the servers, the plain workers, and one for each node pool. Pools have the role of workers.
variable "pools" {
  description = "More groups of workers, by the name of their node pool. Its labels, taints and flags are in settings, under [pools.NAME]"
  type = map(object({
    workers = number
    type    = string
    spot    = optional(bool, true)
  }))
  default = {}

  validation {
    condition     = alltrue([for name in keys(var.pools) : can(regex("^[a-z]([a-z0-9-]{0,14}[a-z0-9])?$", name)) && !contains(["servers", "agents"], name)])
    error_message = "A pool's name has up to 16 characters of a-z, 0-9 and hyphen, with a letter first. It cannot be servers or agents."
  }
}

locals {
  groups = merge(
    { server = { role = "server", pool = null, size = var.servers, type = var.server_type, spot = false } },
    { for key in ["worker"] : key => { role = "worker", pool = null, size = var.workers, type = var.worker_type, spot = true } if var.workers > 0 },
    { for name, pool in var.pools : "pool-${name}" => { role = "worker", pool = name, size = pool.workers, type = pool.type, spot = pool.spot } },
  )
  pool_files = { for key, group in local.groups : key => group.pool == null ? [] : [
    { path = "/etc/muster/conf.d/25-pool.toml", content = "pool = \"${group.pool}\"" },
  ] }
}

resource "terraform_data" "pools" {
  for_each = var.pools

  lifecycle {
    precondition {
      condition     = can(regex("(?m)^\\s*\\[?pools\\.${each.key}[\\].]", var.settings))
      error_message = "Add the section [pools.${each.key}] to settings, even an empty one. Nodes of an unknown pool take no pods."
    }
  }
}

# As the plain workers, but by name, so that removing one pool replaces no other.
resource "google_compute_instance_group_manager" "pools" {
  for_each = merge([for name in keys(var.pools) : {
    for index, zone in local.zones : "${name}/${zone}" => { group = "pool-${name}", zone = zone, size = local.shares["pool-${name}"][index] }
    # Few zones have GPUs, so a pool gets no group in a zone where it has no machine.
    if index < max(1, var.pools[name].workers)
  }]...)

  name               = "${var.name}-${each.value.group}"
  base_instance_name = "${var.name}-${each.value.group}"
  zone               = each.value.zone
  target_size        = each.value.size

  # An older template names a program that is no longer in the bucket.
  instance_lifecycle_policy {
    force_update_on_repair = "YES"
  }
  version {
    instance_template = google_compute_instance_template.muster[each.value.group].id
  }
  dynamic "auto_healing_policies" {
    for_each = google_compute_health_check.arrived
    content {
      health_check      = auto_healing_policies.value.id
      initial_delay_sec = 1800
    }
  }
  update_policy {
    type                  = "PROACTIVE"
    minimal_action        = "REPLACE"
    max_surge_fixed       = 1
    max_unavailable_fixed = 0
  }

  depends_on = [
    google_secret_manager_secret_iam_member.token,
    google_project_iam_member.discovery,
    google_storage_bucket_iam_member.program,
    google_compute_firewall.among_machines,
    google_compute_firewall.health_checks,
  ]
}
