# Three servers on three hosts. The token goes through a variable, so it is also in Terraform's state: keep that as secret as the token.
#
#   (umask 077; muster token new >muster-token)       once; keep this file
#   TF_VAR_token=$(cat muster-token) terraform apply
terraform {
  required_version = ">= 1.5"
  required_providers {
    openstack = {
      source  = "terraform-provider-openstack/openstack"
      version = "~> 3.0"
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
  description = "Name of an image that carries muster and its unit"
  type        = string
}

variable "flavor" {
  type = string
}

variable "network" {
  description = "Id of a network with the addresses 10.0.0.0/24"
  type        = string
}

variable "security_groups" {
  type = list(string)
}

variable "zones" {
  description = "Availability zones over which new servers are spread. Default: the cloud chooses"
  type        = list(string)
  default     = []
}

variable "key_pair" {
  description = "Name of the SSH key of new servers"
  type        = string
  default     = null
}

variable "k3s_version" {
  description = "Release of k3s, such as v1.36.3. Once all servers have a newer one, the cluster upgrades. Default: Muster chooses"
  type        = string
  default     = null
  validation {
    condition     = var.k3s_version == null || can(regex("^v1\\.[0-9]+\\.[0-9]+(\\+k3s[0-9]+)?$", var.k3s_version))
    error_message = "Write a whole release, such as v1.36.3 or v1.36.3+k3s1."
  }
}

variable "founding" {
  description = "auto for the first apply; never from then on"
  type        = string
  default     = "auto"
  validation {
    condition     = contains(["auto", "never"], var.founding)
    error_message = "founding is auto or never."
  }
}

locals {
  example = file("${path.module}/user-data.yaml")
  k3s     = var.k3s_version == null ? "" : "\n      k3s.version = \"${var.k3s_version}\""
  founded = replace(local.example, "servers = 3", "servers = 3\n      founding = \"${var.founding}\"${local.k3s}")
  # It becomes part of a YAML block, which a line with less indentation would end.
  token = indent(6, trimspace(var.token))
}

resource "openstack_compute_servergroup_v2" "muster" {
  name     = "muster"
  policies = ["anti-affinity"]
}

resource "openstack_compute_instance_v2" "muster" {
  count             = 3
  name              = "muster-${count.index + 1}"
  image_name        = var.image
  flavor_name       = var.flavor
  security_groups   = var.security_groups
  key_pair          = var.key_pair
  availability_zone = length(var.zones) > 0 ? element(var.zones, count.index) : null
  # The user-data comes by a drive and not only by the metadata service.
  config_drive = true
  user_data    = replace(local.founded, "<replace this line: the output of muster token new>", local.token)
  network {
    uuid        = var.network
    fixed_ip_v4 = "10.0.0.1${count.index + 1}"
  }
  scheduler_hints {
    group = openstack_compute_servergroup_v2.muster.id
  }
  # The provider would rebuild, resize or replace all servers at once for each of these. They apply to new servers only.
  lifecycle {
    ignore_changes = [user_data, image_name, image_id, flavor_name, flavor_id, key_pair, availability_zone, network]
  }
}
