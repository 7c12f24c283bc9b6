# A cluster on Google Cloud: managed groups of servers and of spot workers. The steps are in docs/clouds.md.
terraform {
  required_version = ">= 1.5"
  required_providers {
    google = {
      source  = "hashicorp/google"
      version = "~> 6.0"
    }
  }
}

locals {
  zones = length(var.zones) > 0 ? var.zones : [var.zone]
  # Each zone's share of the machines. Earlier zones get the remainder.
  shares = { for key, group in local.groups : key => [
    for index, zone in local.zones : ceil((group.size - index) / length(local.zones))
  ] }
}

resource "google_compute_instance_template" "muster" {
  for_each = local.groups

  name_prefix  = "${var.name}-"
  machine_type = each.value.type
  labels       = { muster-cluster = var.name }
  metadata     = { user-data = local.user_data[each.key] }

  disk {
    source_image = coalesce(var.image, "ubuntu-os-cloud/ubuntu-2404-lts-amd64")
    disk_size_gb = var.disk_gb
    disk_type    = local.boot_disk_types[each.key]
  }
  network_interface {
    subnetwork = data.google_compute_subnetwork.this.self_link
  }
  service_account {
    email  = google_service_account.muster[each.value.role].email
    scopes = ["cloud-platform"]
  }
  dynamic "scheduling" {
    for_each = each.value.spot ? [1] : []
    content {
      provisioning_model          = "SPOT"
      preemptible                 = true
      automatic_restart           = false
      instance_termination_action = "STOP"
    }
  }
  dynamic "scheduling" {
    for_each = each.value.spot || local.can_migrate[each.key] ? [] : [1]
    content {
      on_host_maintenance = "TERMINATE"
      automatic_restart   = true
    }
  }

  lifecycle {
    create_before_destroy = true
    precondition {
      condition     = local.installs_program || var.image != null
      error_message = "Use the modules from a release's archive, or set program to the path of Muster, or image to an image that contains it."
    }
  }
}

# One group in each zone. A regional group cannot be limited to one unavailable machine.
resource "google_compute_instance_group_manager" "muster" {
  count = length(local.zones)

  name               = var.name
  base_instance_name = var.name
  zone               = local.zones[count.index]
  target_size        = local.shares.server[count.index]

  # An older template names a program that is no longer in the bucket.
  instance_lifecycle_policy {
    force_update_on_repair = "YES"
  }
  version {
    instance_template = google_compute_instance_template.muster["server"].id
  }
  # A new template changes no server by itself. An update waits only for the check of auto-healing, and that
  # would delete the disk of a server whose Muster is stopped.
  # `recreate-instances` recreates all named machines at once: name only one.
  update_policy {
    type                  = "OPPORTUNISTIC"
    minimal_action        = "REPLACE"
    replacement_method    = "RECREATE"
    max_surge_fixed       = 0
    max_unavailable_fixed = 1
  }

  depends_on = [
    google_secret_manager_secret_iam_member.token,
    google_project_iam_member.discovery,
    google_storage_bucket_iam_member.program,
    google_storage_bucket_iam_member.backups,
    google_compute_firewall.among_machines,
    google_compute_firewall.health_checks,
  ]
}

resource "google_compute_health_check" "arrived" {
  count = local.has_workers ? 1 : 0

  name                = "${var.name}-arrived"
  check_interval_sec  = 30
  unhealthy_threshold = 10
  http_health_check {
    port         = 7846
    request_path = "/arrived"
  }
}

resource "google_compute_instance_group_manager" "workers" {
  count = min(var.workers, length(local.zones))

  name               = "${var.name}-workers"
  base_instance_name = "${var.name}-worker"
  zone               = local.zones[count.index]
  target_size        = local.shares.worker[count.index]

  # An older template names a program that is no longer in the bucket.
  instance_lifecycle_policy {
    force_update_on_repair = "YES"
  }
  version {
    instance_template = google_compute_instance_template.muster["worker"].id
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
