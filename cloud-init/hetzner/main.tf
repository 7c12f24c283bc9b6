# A cluster on Hetzner Cloud. The steps are in docs/clouds.md. The token is in Terraform's state: keep that secret.
terraform {
  required_version = ">= 1.5"
  required_providers {
    hcloud = {
      source  = "hetznercloud/hcloud"
      version = "~> 1.50"
    }
  }
}

locals {
  locations = var.location == null ? var.locations : [var.location]
}

resource "hcloud_placement_group" "muster" {
  name = var.name
  type = "spread"
}

resource "hcloud_server" "muster" {
  count = var.servers

  name               = "${var.name}-${count.index + 1}"
  server_type        = var.server_type
  location           = element(local.locations, count.index)
  image              = coalesce(var.image, "ubuntu-24.04")
  ssh_keys           = var.ssh_keys
  user_data          = local.user_data["server"][count.index]
  firewall_ids       = [hcloud_firewall.muster.id]
  placement_group_id = hcloud_placement_group.muster.id
  delete_protection  = var.protect_servers
  rebuild_protection = var.protect_servers

  network {
    network_id = hcloud_network.muster.id
    ip         = local.addresses.server[count.index]
    # Without this, the provider detaches the network at every apply.
    alias_ips = []
  }

  lifecycle {
    # The provider would replace or power off all machines at once for each of these. They apply to new machines only.
    ignore_changes = [user_data, image, location, ssh_keys, server_type]
    precondition {
      condition     = local.installs_program || var.image != null
      error_message = "Use the modules from a release's archive, or set program to the path of Muster, or image to an image that contains it."
    }
    precondition {
      condition     = (var.program == null) == (var.program_url == "")
      error_message = "Set program and program_url together: the machines check the download against your file."
    }
    precondition {
      condition     = var.backup_store == null || (var.backup_key.id != "" && var.backup_key.secret != "")
      error_message = "Set backup_key to the access key of backup_store."
    }
    precondition {
      condition     = !var.storage_driver || var.storage_token != ""
      error_message = "Set storage_token to a token of Hetzner's API that may read and write."
    }
  }
}

resource "hcloud_server" "workers" {
  count = var.workers

  name         = "${var.name}-worker-${count.index + 1}"
  server_type  = var.worker_type
  location     = element(local.locations, count.index)
  image        = coalesce(var.image, "ubuntu-24.04")
  ssh_keys     = var.ssh_keys
  user_data    = local.user_data["worker"][count.index]
  firewall_ids = [hcloud_firewall.muster.id]

  network {
    network_id = hcloud_network.muster.id
    ip         = local.addresses.worker[count.index]
    # Without this, the provider detaches the network at every apply.
    alias_ips = []
  }

  lifecycle {
    # The provider would replace or power off all machines at once for each of these. They apply to new machines only.
    ignore_changes = [user_data, image, location, ssh_keys, server_type]
    precondition {
      condition     = startswith(var.worker_token, "muster-worker.")
      error_message = "Set worker_token to the output of: muster token worker --token-file token."
    }
  }
}
