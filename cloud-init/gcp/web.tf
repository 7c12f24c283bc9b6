# Every server accepts ports 80 and 443, and passes the traffic to the ingress.
locals {
  web_count = length(var.web_cidrs) > 0 ? 1 : 0
}

resource "google_compute_firewall" "web" {
  count = local.web_count

  name                    = "${var.name}-web"
  project                 = data.google_compute_subnetwork.this.project
  network                 = data.google_compute_subnetwork.this.network
  source_ranges           = concat(var.web_cidrs, local.health_check_ranges)
  target_service_accounts = local.accounts
  allow {
    protocol = "tcp"
    ports    = ["80", "443"]
  }
}

# The API's internal address cannot have a second forwarding rule.
resource "google_compute_address" "web" {
  count = local.web_count

  name         = "${var.name}-web-${lower(local.scheme)}"
  region       = local.region
  address_type = local.scheme
  subnetwork   = var.public ? null : data.google_compute_subnetwork.this.self_link
}

# Muster fails this check until the port reaches the ingress, and again before the machine stops.
resource "google_compute_region_health_check" "web" {
  count = local.web_count

  name               = "${var.name}-web"
  region             = local.region
  check_interval_sec = 5
  timeout_sec        = 3
  http_health_check {
    port         = 7846
    request_path = "/ready/80"
  }
}

resource "google_compute_region_backend_service" "web" {
  count = local.web_count

  name                  = "${var.name}-web"
  region                = local.region
  protocol              = "TCP"
  load_balancing_scheme = local.scheme
  health_checks         = [google_compute_region_health_check.web[0].id]
  dynamic "backend" {
    for_each = google_compute_instance_group_manager.muster
    content {
      group          = backend.value.instance_group
      balancing_mode = "CONNECTION"
    }
  }
}

resource "google_compute_forwarding_rule" "web" {
  count = local.web_count

  name                  = "${var.name}-web"
  region                = local.region
  load_balancing_scheme = local.scheme
  ip_address            = google_compute_address.web[0].address
  ports                 = ["80", "443"]
  backend_service       = google_compute_region_backend_service.web[0].id
  subnetwork            = var.public ? null : data.google_compute_subnetwork.this.self_link
}
