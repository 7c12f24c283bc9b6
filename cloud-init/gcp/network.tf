locals {
  region   = replace(local.zones[0], "/-[a-z]$/", "")
  scheme   = var.public ? "EXTERNAL" : "INTERNAL"
  accounts = [for account in google_service_account.muster : account.email]
  api_host = google_compute_address.api.address

  health_check_ranges = ["35.191.0.0/16", "130.211.0.0/22", "209.85.152.0/22", "209.85.204.0/22"]
}

data "google_compute_subnetwork" "this" {
  name    = basename(var.subnetwork)
  region  = local.region
  project = try(regex("projects/([^/]+)/", var.subnetwork)[0], null)

  lifecycle {
    precondition {
      condition     = (length(var.zones) > 0) != (var.zone != "")
      error_message = "Set either zones or zone. A new cluster should have zones."
    }
  }
}

resource "google_compute_firewall" "among_machines" {
  name                    = "${var.name}-among-machines"
  project                 = data.google_compute_subnetwork.this.project
  network                 = data.google_compute_subnetwork.this.network
  source_service_accounts = local.accounts
  target_service_accounts = local.accounts
  allow {
    protocol = "all"
  }
}

resource "google_compute_firewall" "health_checks" {
  name                    = "${var.name}-health-checks"
  project                 = data.google_compute_subnetwork.this.project
  network                 = data.google_compute_subnetwork.this.network
  source_ranges           = local.health_check_ranges
  target_service_accounts = local.accounts
  allow {
    protocol = "tcp"
    ports    = ["7846"]
  }
}

resource "google_compute_firewall" "api" {
  name                    = "${var.name}-api"
  project                 = data.google_compute_subnetwork.this.project
  network                 = data.google_compute_subnetwork.this.network
  source_ranges           = concat([data.google_compute_subnetwork.this.ip_cidr_range], var.allowed_cidrs)
  target_service_accounts = local.accounts
  allow {
    protocol = "tcp"
    ports    = ["6443"]
  }
}

resource "google_compute_address" "api" {
  name         = "${var.name}-api-${lower(local.scheme)}"
  region       = local.region
  address_type = local.scheme
  subnetwork   = var.public ? null : data.google_compute_subnetwork.this.self_link

  lifecycle {
    precondition {
      condition     = !var.public || length(concat(var.allowed_cidrs, var.web_cidrs)) > 0
      error_message = "Nobody could reach the public address. Add your own to allowed_cidrs."
    }
  }
}

resource "google_compute_region_health_check" "ready" {
  name               = "${var.name}-ready"
  region             = local.region
  check_interval_sec = 5
  timeout_sec        = 3
  http_health_check {
    port         = 7846
    request_path = "/ready"
  }
}

resource "google_compute_region_backend_service" "api" {
  name                  = "${var.name}-api"
  region                = local.region
  protocol              = "TCP"
  load_balancing_scheme = local.scheme
  health_checks         = [google_compute_region_health_check.ready.id]
  dynamic "backend" {
    for_each = google_compute_instance_group_manager.muster
    content {
      group          = backend.value.instance_group
      balancing_mode = "CONNECTION"
    }
  }
}

resource "google_compute_forwarding_rule" "api" {
  name                  = "${var.name}-api"
  region                = local.region
  load_balancing_scheme = local.scheme
  ip_address            = google_compute_address.api.address
  ports                 = ["6443"]
  backend_service       = google_compute_region_backend_service.api.id
  subnetwork            = var.public ? null : data.google_compute_subnetwork.this.self_link
}

# The first range is that of Identity-Aware Proxy: the machines have no public address.
resource "google_compute_firewall" "ssh" {
  count = length(var.ssh_keys) > 0 ? 1 : 0

  name                    = "${var.name}-ssh"
  project                 = data.google_compute_subnetwork.this.project
  network                 = data.google_compute_subnetwork.this.network
  source_ranges           = concat(["35.235.240.0/20", data.google_compute_subnetwork.this.ip_cidr_range], var.allowed_cidrs)
  target_service_accounts = local.accounts
  allow {
    protocol = "tcp"
    ports    = ["22"]
  }
}
