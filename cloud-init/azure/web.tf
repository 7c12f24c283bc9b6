# Every server accepts ports 80 and 443, and passes the traffic to the ingress.
locals {
  web_ports = length(var.web_cidrs) > 0 ? { http = 80, https = 443 } : {}
}

resource "azurerm_network_security_rule" "web" {
  count = length(var.web_cidrs) > 0 ? 1 : 0

  name                        = "web"
  resource_group_name         = var.resource_group
  network_security_group_name = azurerm_network_security_group.machines.name
  priority                    = 110
  direction                   = "Inbound"
  access                      = "Allow"
  protocol                    = "Tcp"
  source_address_prefixes     = var.web_cidrs
  source_port_range           = "*"
  destination_address_prefix  = "*"
  destination_port_ranges     = values(local.web_ports)
}

# Muster fails this check until the port reaches the ingress, and again before the machine stops.
resource "azurerm_lb_probe" "web" {
  for_each = local.web_ports

  name                = each.key
  loadbalancer_id     = azurerm_lb.api.id
  protocol            = "Http"
  port                = 7846
  request_path        = "/ready/${each.value}"
  interval_in_seconds = 5
}

resource "azurerm_lb_rule" "web" {
  for_each = local.web_ports

  name                           = each.key
  loadbalancer_id                = azurerm_lb.api.id
  frontend_ip_configuration_name = "api"
  protocol                       = "Tcp"
  frontend_port                  = each.value
  backend_port                   = each.value
  backend_address_pool_ids       = [azurerm_lb_backend_address_pool.servers.id]
  probe_id                       = azurerm_lb_probe.web[each.key].id
}
