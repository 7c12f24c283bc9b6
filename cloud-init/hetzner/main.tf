# Three servers on three hosts. The token goes through a variable, so it is also in Terraform's state: keep that as secret as the token.
#
#   (umask 077; muster token new >muster-token)       once; keep this file
#   TF_VAR_token=$(cat muster-token) terraform apply
terraform {
  required_version = ">= 1.5"
  required_providers {
    hcloud = {
      source  = "hetznercloud/hcloud"
      version = "~> 1.50"
    }
  }
}

variable "token" {
  description = "The output of muster token new"
  type        = string
  sensitive   = true
  validation {
    condition     = length(var.token) >= 16
    error_message = "The token has at least 16 characters: muster token new."
  }
}

variable "image" {
  description = "Snapshot that carries muster and its unit"
  type        = string
}

variable "server_type" {
  description = "Two processors and 4 GB at least"
  type        = string
  default     = "cx23"
}

variable "founding" {
  description = "auto for the first apply; never from then on"
  type        = string
  default     = "auto"
}

variable "allowed_cidrs" {
  description = "Networks that may reach the API and SSH from outside, such as [\"203.0.113.7/32\"]"
  type        = list(string)
  default     = []
}

locals {
  example = file("${path.module}/user-data.yaml")
  founded = replace(local.example, "servers = 3", "servers = 3\n      founding = \"${var.founding}\"")
}

resource "hcloud_network" "muster" {
  name     = "muster"
  ip_range = "10.0.0.0/16"
}

resource "hcloud_network_subnet" "muster" {
  network_id   = hcloud_network.muster.id
  type         = "cloud"
  network_zone = "eu-central"
  ip_range     = "10.0.0.0/24"
}

# It filters only the public interface. Without a rule, nothing gets in there.
resource "hcloud_firewall" "muster" {
  name = "muster"
  dynamic "rule" {
    for_each = length(var.allowed_cidrs) > 0 ? ["22", "6443"] : []
    content {
      direction  = "in"
      protocol   = "tcp"
      port       = rule.value
      source_ips = var.allowed_cidrs
    }
  }
}

resource "hcloud_placement_group" "muster" {
  name = "muster"
  type = "spread"
}

resource "hcloud_server" "muster" {
  count              = 3
  name               = "muster-${count.index + 1}"
  server_type        = var.server_type
  location           = "nbg1"
  image              = var.image
  placement_group_id = hcloud_placement_group.muster.id
  firewall_ids       = [hcloud_firewall.muster.id]
  delete_protection  = true
  rebuild_protection = true
  user_data          = replace(local.founded, "<replace this line: the output of muster token new>", var.token)
  network {
    network_id = hcloud_network.muster.id
    ip         = "10.0.0.1${count.index + 1}"
  }
  # The provider would replace all servers at once for each of these. They apply to new servers only.
  lifecycle {
    ignore_changes = [user_data, image, location, ssh_keys]
  }
  depends_on = [hcloud_network_subnet.muster]
}
