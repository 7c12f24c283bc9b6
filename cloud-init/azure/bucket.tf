resource "azurerm_storage_account" "program" {
  count = var.program == null ? 0 : 1

  name                            = "muster${local.deployment_hash}"
  resource_group_name             = var.resource_group
  location                        = var.location
  account_tier                    = "Standard"
  account_replication_type        = "LRS"
  allow_nested_items_to_be_public = false
}

resource "azurerm_storage_container" "program" {
  count = var.program == null ? 0 : 1

  name               = "programs"
  storage_account_id = azurerm_storage_account.program[0].id
}

resource "azurerm_storage_blob" "program" {
  count = var.program == null ? 0 : 1

  name                   = local.program_sha256
  storage_account_name   = azurerm_storage_account.program[0].name
  storage_container_name = azurerm_storage_container.program[0].name
  type                   = "Block"
  source                 = var.program
}

resource "azurerm_role_assignment" "program" {
  for_each = var.program == null ? [] : local.roles

  scope                = azurerm_storage_account.program[0].id
  role_definition_name = "Storage Blob Data Reader"
  principal_id         = azurerm_user_assigned_identity.muster[each.key].principal_id
}
