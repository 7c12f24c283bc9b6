# One identity for servers, and one for workers. Workers cannot read the cluster token.
locals {
  token_secrets = { server = "${var.name}-token", worker = "${var.name}-worker-token" }
}

resource "azurerm_user_assigned_identity" "muster" {
  for_each = local.roles

  name                = local.names[each.key]
  resource_group_name = var.resource_group
  location            = var.location

  tags = { description = "Machines of a Muster cluster" }
  lifecycle {
    ignore_changes = [tags]
  }
}

# Every released module has the resource above, so only a new stack gets its description.
locals {
  is_new_stack = try(azurerm_user_assigned_identity.muster["server"].tags.description, "") == "Machines of a Muster cluster"
}

resource "azurerm_role_assignment" "token" {
  for_each = local.roles

  scope                = "${var.vault}/secrets/${local.token_secrets[each.key]}"
  role_definition_name = "Key Vault Secrets User"
  principal_id         = azurerm_user_assigned_identity.muster[each.key].principal_id
}

data "azurerm_resource_group" "this" {
  name = var.resource_group
}

# To find the machines of the scale sets, and the largest size that an autoscale setting may give it.
resource "azurerm_role_definition" "discovery" {
  name              = "muster discovery ${local.deployment_hash}"
  scope             = data.azurerm_resource_group.this.id
  assignable_scopes = [data.azurerm_resource_group.this.id]
  permissions {
    actions = [
      "Microsoft.Compute/virtualMachineScaleSets/networkInterfaces/read",
      "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/read",
      "Microsoft.Compute/virtualMachineScaleSets/read",
      "Microsoft.Network/networkInterfaces/read",
      "Microsoft.Insights/autoscalesettings/read",
    ]
  }
}

resource "azurerm_role_assignment" "discovery" {
  for_each = local.roles

  scope              = data.azurerm_resource_group.this.id
  role_definition_id = azurerm_role_definition.discovery.role_definition_resource_id
  principal_id       = azurerm_user_assigned_identity.muster[each.key].principal_id
}
