locals {
  api_host = var.public ? azurerm_public_ip.api[0].ip_address : azurerm_lb.api.private_ip_address
}

# Azure's default rules admit the virtual network and the balancer's probe, and nothing else.
resource "azurerm_network_security_group" "machines" {
  name                = "${var.name}-machines"
  resource_group_name = var.resource_group
  location            = var.location
}

resource "azurerm_network_security_rule" "api" {
  count = length(var.allowed_cidrs) > 0 ? 1 : 0

  name                        = "api"
  resource_group_name         = var.resource_group
  network_security_group_name = azurerm_network_security_group.machines.name
  priority                    = 100
  direction                   = "Inbound"
  access                      = "Allow"
  protocol                    = "Tcp"
  source_address_prefixes     = var.allowed_cidrs
  source_port_range           = "*"
  destination_address_prefix  = "*"
  destination_port_range      = "6443"
}

resource "azurerm_public_ip" "api" {
  count = var.public ? 1 : 0

  name                = "${var.name}-api"
  resource_group_name = var.resource_group
  location            = var.location
  sku                 = "Standard"
  allocation_method   = "Static"
  zones               = local.region_zones

  lifecycle {
    # A change would replace the address.
    ignore_changes = [zones]
    precondition {
      condition     = !var.public || length(concat(var.allowed_cidrs, var.web_cidrs)) > 0
      error_message = "Nobody could reach the public address. Add your own to allowed_cidrs."
    }
  }
}

resource "azurerm_lb" "api" {
  name                = "${var.name}-api"
  resource_group_name = var.resource_group
  location            = var.location
  sku                 = "Standard"

  frontend_ip_configuration {
    name                 = "api"
    public_ip_address_id = one(azurerm_public_ip.api[*].id)
    subnet_id            = var.public ? null : var.subnet
    zones                = var.public ? null : local.region_zones
  }

  lifecycle {
    # A change would replace the balancer.
    ignore_changes = [frontend_ip_configuration[0].zones]
  }
}

resource "azurerm_lb_backend_address_pool" "servers" {
  name            = "servers"
  loadbalancer_id = azurerm_lb.api.id
}

resource "azurerm_lb_probe" "ready" {
  name                = "ready"
  loadbalancer_id     = azurerm_lb.api.id
  protocol            = "Http"
  port                = 7846
  request_path        = "/ready"
  interval_in_seconds = 5
}

resource "azurerm_lb_rule" "api" {
  name                           = "api"
  loadbalancer_id                = azurerm_lb.api.id
  frontend_ip_configuration_name = "api"
  protocol                       = "Tcp"
  frontend_port                  = 6443
  backend_port                   = 6443
  backend_address_pool_ids       = [azurerm_lb_backend_address_pool.servers.id]
  probe_id                       = azurerm_lb_probe.ready.id
}
