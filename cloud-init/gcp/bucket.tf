resource "google_storage_bucket" "program" {
  count = var.program == null ? 0 : 1

  name                        = "muster-${google_service_account.muster["server"].unique_id}"
  location                    = local.region
  uniform_bucket_level_access = true
  public_access_prevention    = "enforced"
}

resource "google_storage_bucket_object" "program" {
  count = var.program == null ? 0 : 1

  bucket = google_storage_bucket.program[0].name
  name   = local.program_sha256
  source = var.program

  lifecycle {
    create_before_destroy = true
  }
}

resource "google_storage_bucket_iam_member" "program" {
  for_each = var.program == null ? [] : local.roles

  bucket = google_storage_bucket.program[0].name
  role   = "roles/storage.objectViewer"
  member = "serviceAccount:${google_service_account.muster[each.key].email}"
}
