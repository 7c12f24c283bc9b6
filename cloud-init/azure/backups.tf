# An account of its own, because workers can read the one with the program. It exists even if it is not used, so
# that no input deletes backups. Azure deletes the blocks of an unfinished upload after a week.
resource "azurerm_storage_account" "backups" {
  name                            = "musterb${local.deployment_hash}"
  resource_group_name             = var.resource_group
  location                        = var.location
  account_tier                    = "Standard"
  account_replication_type        = length(local.region_zones) > 0 ? "ZRS" : "LRS"
  allow_nested_items_to_be_public = false

  lifecycle {
    # A region may get zones later, and the change would replace the account.
    ignore_changes = [account_replication_type]
  }
}

resource "azurerm_storage_container" "backups" {
  name               = "backups"
  storage_account_id = azurerm_storage_account.backups.id
}

resource "azurerm_role_assignment" "backups" {
  scope                = azurerm_storage_account.backups.id
  role_definition_name = "Storage Blob Data Contributor"
  principal_id         = azurerm_user_assigned_identity.muster["server"].principal_id
}

# Azure deletes a container with all that is in it. This is destroyed before the container, and fails unless allowed.
resource "terraform_data" "keep_backups" {
  input = var.destroy_backups ? "exit 0" : "echo The backups were kept. To delete them, apply destroy_backups = true first. && exit 1"

  provisioner "local-exec" {
    when    = destroy
    command = self.input
  }

  depends_on = [azurerm_storage_container.backups]
}

locals {
  has_own_store  = can(regex("(?m)^\\s*(backup\\.)?bucket\\s*=", var.settings))
  stores_backups = coalesce(var.backups, !local.has_own_store)
  backup_bucket  = "az://${azurerm_storage_account.backups.name}/${azurerm_storage_container.backups.name}"

  backup_settings = local.stores_backups ? [
    "backup.bucket = \"${local.backup_bucket}/backups\"",
    "backup.restore = \"${var.restore}\"",
  ] : []
}
