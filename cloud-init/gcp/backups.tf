# The bucket exists even if it is not used, so that no input deletes backups.
resource "google_storage_bucket" "backups" {
  name                        = "muster-backups-${google_service_account.muster["server"].unique_id}"
  location                    = local.region
  uniform_bucket_level_access = true
  public_access_prevention    = "enforced"
  force_destroy               = var.destroy_backups

  # A server that ends in the middle of a backup leaves parts that are billed, and that no list shows.
  lifecycle_rule {
    condition {
      age = 1
    }
    action {
      type = "AbortIncompleteMultipartUpload"
    }
  }
}

# The role reads, writes, lists and deletes objects, also in several parts.
resource "google_storage_bucket_iam_member" "backups" {
  bucket = google_storage_bucket.backups.name
  role   = "roles/storage.objectUser"
  member = "serviceAccount:${google_service_account.muster["server"].email}"
}

locals {
  has_own_store  = can(regex("(?m)^\\s*(backup\\.)?bucket\\s*=", var.settings))
  stores_backups = coalesce(var.backups, !local.has_own_store)

  backup_settings = local.stores_backups ? [
    "backup.bucket = \"gs://${google_storage_bucket.backups.name}/backups\"",
    "backup.restore = \"${var.restore}\"",
  ] : []
}
