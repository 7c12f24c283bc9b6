variable "program" {
  description = "Path of Muster's static program on this machine. Leave it out if the module is from a release's archive, or the image contains Muster"
  type        = string
  default     = null
}

variable "image" {
  description = "Image of new machines, with cloud-init. Default: Ubuntu 24.04 for amd64"
  type        = string
  default     = null
}

variable "servers" {
  description = "Number of servers"
  type        = number
  default     = 3
  validation {
    condition     = contains([3, 5], var.servers)
    error_message = "servers is 3 or 5."
  }
}

variable "server_type" {
  description = "Machine type of new servers: at least two processors and 4 GB"
  type        = string
  default     = "cx23"
}

variable "workers" {
  description = "Number of workers. They need the worker token"
  type        = number
  default     = 0
}

variable "worker_type" {
  description = "Machine type of new workers"
  type        = string
  default     = "cx23"
}

variable "public" {
  description = "Give the load balancer a public address. Hetzner cannot filter it, so everybody reaches the API's port"
  type        = bool
  default     = false
}

variable "allowed_cidrs" {
  description = "IPv4 networks that may reach the API and SSH of each machine from outside, such as 203.0.113.7/32"
  type        = list(string)
  default     = []
  validation {
    condition     = alltrue([for cidr in var.allowed_cidrs : can(cidrnetmask(cidr))])
    error_message = "Write each network with its length, such as 203.0.113.7/32."
  }
}

variable "settings" {
  description = "More settings for all new machines, written as in muster.toml. Put no secret here"
  type        = string
  default     = ""
}

variable "founding" {
  description = "never keeps new machines from creating a cluster. A token of muster token new does that after three days"
  type        = string
  default     = "auto"
  validation {
    condition     = contains(["auto", "never"], var.founding)
    error_message = "founding is auto or never."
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

variable "worker_token" {
  description = "The output of muster token worker, if there are workers"
  type        = string
  default     = ""
  sensitive   = true
}

variable "program_url" {
  description = "Where the machines download the same file as program"
  type        = string
  default     = ""
}

variable "locations" {
  description = "Locations of new machines, used in turn. They must be in the network zone eu-central"
  type        = list(string)
  default     = ["nbg1", "fsn1", "hel1"]
  validation {
    condition     = length(var.locations) > 0
    error_message = "Name at least one location, such as nbg1."
  }
}

variable "location" {
  description = "One location, in place of locations"
  type        = string
  default     = null
}

variable "ssh_keys" {
  description = "Names of SSH keys for new machines. Without one, Hetzner mails a root password"
  type        = list(string)
  default     = []
}

variable "backup_store" {
  description = "An existing bucket for backups in an S3-compatible store. Its restore overrides the input of that name"
  type = object({
    bucket   = string
    endpoint = optional(string)
    region   = optional(string)
    restore  = optional(string)
  })
  default = null
}

variable "restore" {
  description = "After the loss of all servers, new machines restore the latest backup by themselves (latest), or wait for you (ask)"
  type        = string
  default     = "latest"
  nullable    = false
  validation {
    condition     = contains(["latest", "ask"], var.restore)
    error_message = "Write latest or ask."
  }
}

variable "backup_key" {
  description = "The access key of backup_store"
  type        = object({ id = string, secret = string })
  default     = { id = "", secret = "" }
  sensitive   = true
}

variable "name" {
  description = "Tells deployments in one project apart"
  type        = string
  default     = "muster"
  validation {
    condition     = can(regex("^[a-z]([a-z0-9-]{0,21}[a-z0-9])?$", var.name))
    error_message = "name has up to 23 lower-case letters, digits and hyphens. It begins with a letter, and does not end with a hyphen."
  }
}

variable "protect_servers" {
  description = "Hetzner refuses to delete or rebuild the servers. Apply false before you destroy the cluster or replace a server"
  type        = bool
  default     = true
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

variable "web_cidrs" {
  description = "[\"0.0.0.0/0\"] adds a public load balancer for the ingress, on ports 80 and 443"
  type        = list(string)
  default     = []
  validation {
    condition     = alltrue([for cidr in var.web_cidrs : cidr == "0.0.0.0/0"])
    error_message = "Hetzner cannot filter a load balancer. Write [\"0.0.0.0/0\"], or leave web_cidrs out."
  }
}

variable "storage_driver" {
  description = "Install the driver for Hetzner's volumes as the default storage class"
  type        = bool
  default     = false
}

variable "storage_token" {
  description = "For storage_driver: a token of Hetzner's API that may read and write"
  type        = string
  default     = ""
  sensitive   = true
}
