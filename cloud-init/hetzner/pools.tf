# The groups of machines: the servers, the plain workers, and one for each node pool. Pools have the role of workers.
variable "pools" {
  description = "More groups of workers, by the name of their node pool. Its labels, taints and flags are in settings, under [pools.NAME]"
  type = map(object({
    workers = number
    type    = string
    # Its machines get 10.0.0.FIRST_HOST and the addresses after it. Plain workers begin at 21.
    first_host = number
  }))
  default = {}

  validation {
    condition     = alltrue([for name in keys(var.pools) : can(regex("^[a-z]([a-z0-9-]{0,14}[a-z0-9])?$", name)) && !contains(["servers", "agents"], name)])
    error_message = "A pool's name has up to 16 characters of a-z, 0-9 and hyphen, with a letter first. It cannot be servers or agents."
  }
}

locals {
  pool_hosts  = { for name, pool in var.pools : name => range(pool.first_host, pool.first_host + pool.workers) }
  taken_hosts = concat(range(21 + var.workers), flatten(values(local.pool_hosts)))

  groups = merge(
    { for role in local.roles : role => { role = role, pool = null, addresses = local.addresses[role] } },
    { for name, hosts in local.pool_hosts : "pool-${name}" => {
      role      = "worker"
      pool      = name
      addresses = [for host in hosts : cidrhost(hcloud_network_subnet.muster.ip_range, host)]
    } },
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
resource "hcloud_server" "pools" {
  for_each = merge([for name, pool in var.pools : {
    for index in range(pool.workers) : "${name}-${index + 1}" => { group = "pool-${name}", index = index, type = pool.type }
  }]...)

  name         = "${var.name}-pool-${each.key}"
  server_type  = each.value.type
  location     = element(local.locations, each.value.index)
  image        = coalesce(var.image, "ubuntu-24.04")
  ssh_keys     = var.ssh_keys
  user_data    = local.user_data[each.value.group][each.value.index]
  firewall_ids = [hcloud_firewall.muster.id]

  network {
    network_id = hcloud_network.muster.id
    ip         = local.groups[each.value.group].addresses[each.value.index]
    # Without this, the provider detaches the network at every apply.
    alias_ips = []
  }

  lifecycle {
    # The provider would replace or power off all machines at once for each of these. They apply to new machines only.
    ignore_changes = [user_data, image, location, ssh_keys, server_type]
    precondition {
      condition     = length(distinct(local.taken_hosts)) == length(local.taken_hosts) && max(local.taken_hosts...) <= 254
      error_message = "Choose first_host so that each pool has addresses of its own, after those of the workers and up to 254."
    }
    precondition {
      condition     = startswith(var.worker_token, "muster-worker.")
      error_message = "Set worker_token to the output of: muster token worker --token-file token."
    }
  }
}
