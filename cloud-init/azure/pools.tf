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
    { server = { role = "server", pool = null, size = var.servers, type = local.server_type, spot = false } },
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
