locals {
  balancer_ip = "10.0.0.10"
  addresses = {
    server = [for index in range(var.servers) : cidrhost(hcloud_network_subnet.muster.ip_range, 11 + index)]
    worker = [for index in range(var.workers) : cidrhost(hcloud_network_subnet.muster.ip_range, 21 + index)]
  }
  # Only a server's own public address is behind the firewall.
  filtered_host = length(var.allowed_cidrs) > 0 ? hcloud_server.muster[0].ipv4_address : local.balancer_ip
  api_host      = var.public ? hcloud_load_balancer.api.ipv4 : local.filtered_host
}

resource "hcloud_network" "muster" {
  name     = var.name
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
  name = var.name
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

resource "hcloud_load_balancer" "api" {
  name               = "${var.name}-api"
  load_balancer_type = "lb11"
  network_zone       = hcloud_network_subnet.muster.network_zone
}

resource "hcloud_load_balancer_network" "api" {
  load_balancer_id        = hcloud_load_balancer.api.id
  subnet_id               = hcloud_network_subnet.muster.id
  ip                      = local.balancer_ip
  enable_public_interface = var.public
}

resource "hcloud_load_balancer_target" "servers" {
  count = var.servers

  load_balancer_id = hcloud_load_balancer_network.api.load_balancer_id
  type             = "server"
  server_id        = hcloud_server.muster[count.index].id
  use_private_ip   = true
}

resource "hcloud_load_balancer_service" "api" {
  load_balancer_id = hcloud_load_balancer_network.api.load_balancer_id
  protocol         = "tcp"
  listen_port      = 6443
  destination_port = 6443

  health_check {
    protocol = "http"
    port     = 7846
    interval = 5
    timeout  = 3
    retries  = 1
    http {
      path         = "/ready"
      status_codes = ["200"]
    }
  }
}
