# A balancer of its own, because Hetzner cannot filter one: a public site must not open the API's port.
locals {
  web_count = length(var.web_cidrs) > 0 ? 1 : 0
}

resource "hcloud_load_balancer" "web" {
  count = local.web_count

  name               = "${var.name}-web"
  load_balancer_type = "lb11"
  network_zone       = hcloud_network_subnet.muster.network_zone
}

resource "hcloud_load_balancer_network" "web" {
  count = local.web_count

  load_balancer_id = hcloud_load_balancer.web[0].id
  subnet_id        = hcloud_network_subnet.muster.id
  ip               = "10.0.0.9"
}

# Every server accepts ports 80 and 443, and passes the traffic to the ingress.
resource "hcloud_load_balancer_target" "web" {
  count = local.web_count * var.servers

  load_balancer_id = hcloud_load_balancer_network.web[0].load_balancer_id
  type             = "server"
  server_id        = hcloud_server.muster[count.index].id
  use_private_ip   = true
}

resource "hcloud_load_balancer_service" "web" {
  for_each = local.web_count > 0 ? { http = 80, https = 443 } : {}

  load_balancer_id = hcloud_load_balancer_network.web[0].load_balancer_id
  protocol         = "tcp"
  listen_port      = each.value
  destination_port = each.value

  # Muster fails this check until the port reaches the ingress, and again before the machine stops.
  health_check {
    protocol = "http"
    port     = 7846
    interval = 5
    timeout  = 3
    retries  = 1
    http {
      path         = "/ready/${each.value}"
      status_codes = ["200"]
    }
  }
}
