variable "program" {
  description = "Path of Muster's static program on this machine. Leave it out if the module is from a release's archive, or the image contains Muster"
  type        = string
  default     = null
}

variable "image" {
  description = "AMI with cloud-init, and the command aws or curl 7.86 or later. Default: Ubuntu 24.04 for amd64"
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
  description = "Machine type of the servers: at least two processors and 4 GB"
  type        = string
  default     = "t3.medium"
}

variable "workers" {
  description = "Number of spot workers. They need the worker token"
  type        = number
  default     = 0
}

variable "worker_type" {
  description = "Machine type of the workers"
  type        = string
  default     = "t3.medium"
}

variable "disk_gb" {
  description = "Size of each new machine's disk"
  type        = number
  default     = 30
}

variable "public" {
  description = "Give the load balancer a public address. Only allowed_cidrs reach it"
  type        = bool
  default     = false
}

variable "allowed_cidrs" {
  description = "IPv4 networks that may reach the API from outside, such as 203.0.113.7/32"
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

variable "name" {
  description = "Tells deployments in one region apart. The tokens are the parameters /NAME/token and /NAME/worker-token"
  type        = string
  default     = "muster"
  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,30}$", var.name))
    error_message = "name has up to 31 lower-case letters, digits and hyphens."
  }
}

variable "subnets" {
  description = "Subnets of the machines, with a way to the internet. Default: those of the default VPC"
  type        = list(string)
  default     = null
}

variable "balancer_subnets" {
  description = "Subnets of the load balancer, in the same zones. A public one needs public subnets. Default: subnets"
  type        = list(string)
  default     = null
}

variable "security_groups" {
  description = "More security groups for the machines"
  type        = list(string)
  default     = []
}

variable "max_workers" {
  description = "Largest size that an autoscaler may give the group of workers. Default: workers"
  type        = number
  default     = 0
}

variable "other_worker_types" {
  description = "More machine types for the workers. Spot capacity is easier to get with several"
  type        = list(string)
  default     = []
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

variable "destroy_backups" {
  description = "Let terraform destroy delete the bucket although it has backups"
  type        = bool
  default     = false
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

variable "ssh_keys" {
  description = "Public SSH keys of the image's default user on new machines"
  type        = list(string)
  default     = []
  validation {
    condition     = alltrue([for key in var.ssh_keys : can(regex("^(ssh|ecdsa|sk)-\\S+ AAAA.+$", trimspace(key)))])
    error_message = "Give the text of each public key: one line, such as ssh-ed25519 AAAA... from id_ed25519.pub."
  }
}

variable "web_cidrs" {
  description = "IPv4 networks that may reach the ingress on ports 80 and 443, such as 0.0.0.0/0. From outside, this needs public"
  type        = list(string)
  default     = []
  validation {
    condition     = alltrue([for cidr in var.web_cidrs : can(cidrnetmask(cidr))])
    error_message = "Write each network with its length, such as 0.0.0.0/0."
  }
}

variable "storage_driver" {
  description = "Install the driver for EBS volumes as the default storage class. On by default, except in a stack from before 0.8.0"
  type        = bool
  default     = null
}

variable "local_path" {
  description = "Install k3s's local-path as a default storage class, although its volumes are deleted with their machines. Off by default, except in a stack from before 0.8.0 without the driver"
  type        = bool
  default     = null
}
