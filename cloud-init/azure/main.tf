# A cluster on Azure: a scale set of servers, and one of spot workers. The steps are in docs/clouds.md.
terraform {
  required_version = ">= 1.5"
  required_providers {
    azurerm = {
      source  = "hashicorp/azurerm"
      version = "~> 4.9"
    }
  }
}

# Version 4 asks for the subscription: ARM_SUBSCRIPTION_ID in the environment, or `subscription_id` here.
provider "azurerm" {
  features {
    # Both are on unless said otherwise: each change of the user-data would then reimage every machine, one after the other, and take
    # the cluster with them.
    virtual_machine_scale_set {
      roll_instances_when_required = false
      reimage_on_manual_upgrade    = false
    }
  }
}

data "azurerm_location" "this" {
  location = var.location
}

locals {
  names        = { for key in setunion(local.roles, formatlist("pool-%s", keys(var.pools))) : key => key == "server" ? var.name : "${var.name}-${key}" }
  ssh_keys     = toset(compact(concat([var.ssh_key], var.ssh_keys)))
  region_zones = sort(data.azurerm_location.this.zone_mappings[*].logical_zone)
  zones        = var.zones == null ? local.region_zones : var.zones
  # For names that must be unique beyond the resource group. Existing deployments have the default name.
  deployment_hash = substr(sha256("${data.azurerm_resource_group.this.id}${var.name == "muster" ? "" : "/${var.name}"}"), 0, 16)
}

resource "azurerm_linux_virtual_machine_scale_set" "muster" {
  for_each = local.groups

  name                 = local.names[each.key]
  computer_name_prefix = local.names[each.key]
  resource_group_name  = var.resource_group
  location             = var.location
  zones                = local.zones
  sku                  = each.value.type
  instances            = each.value.size
  priority             = each.value.spot ? "Spot" : "Regular"
  eviction_policy      = each.value.spot ? "Delete" : null
  admin_username       = "muster-admin"
  source_image_id      = var.image
  custom_data          = base64encode(local.user_data[each.key])
  tags                 = { muster-cluster = var.name }
  overprovision        = false
  # A new model changes no machine by itself. To replace one, add a machine, then delete the old one.
  # Do not reimage it: a reimage sends no notice, so a server could not hand over.
  upgrade_mode = "Manual"

  dynamic "source_image_reference" {
    for_each = var.image == null ? [1] : []
    content {
      publisher = "Canonical"
      offer     = "ubuntu-24_04-lts"
      sku       = "server"
      version   = "latest"
    }
  }
  dynamic "admin_ssh_key" {
    for_each = local.ssh_keys
    content {
      username   = "muster-admin"
      public_key = admin_ssh_key.value
    }
  }
  identity {
    type         = "UserAssigned"
    identity_ids = [azurerm_user_assigned_identity.muster[each.value.role].id]
  }
  # Azure keeps the console's log only with this. A machine that waits says why there.
  boot_diagnostics {}
  os_disk {
    caching              = "ReadOnly"
    storage_account_type = "Premium_LRS"
    disk_size_gb         = var.disk_gb
  }
  network_interface {
    name                      = "main"
    primary                   = true
    network_security_group_id = azurerm_network_security_group.machines.id
    ip_configuration {
      name                                   = "main"
      primary                                = true
      subnet_id                              = var.subnet
      load_balancer_backend_address_pool_ids = each.key == "server" ? [azurerm_lb_backend_address_pool.servers.id] : []
    }
  }
  # A machine approves the notice when it has left the cluster. Azure refuses the notice for spot machines.
  dynamic "termination_notification" {
    for_each = each.value.spot ? [] : [1]
    content {
      enabled = true
      timeout = "PT15M"
    }
  }
  dynamic "spot_restore" {
    for_each = each.value.spot ? [1] : []
    content {
      enabled = true
    }
  }

  depends_on = [
    azurerm_role_assignment.token,
    azurerm_role_assignment.discovery,
    azurerm_role_assignment.program,
    azurerm_role_assignment.backups,
  ]

  lifecycle {
    # Adding or removing this block, or removing a zone, would replace the scale set with all its servers.
    ignore_changes = [source_image_reference, zones]
    precondition {
      condition     = length(local.ssh_keys) > 0
      error_message = "Azure demands a public SSH key. Set ssh_keys."
    }
    precondition {
      condition     = local.installs_program || var.image != null
      error_message = "Use the modules from a release's archive, or set program to the path of Muster, or image to an image that contains it."
    }
  }
}
