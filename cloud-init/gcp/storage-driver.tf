# The driver for persistent disks. Its pods use the host's network, so other pods still cannot reach the metadata service.
locals {
  manifests = "/var/lib/rancher/k3s/server/manifests"

  driver_files = { server = var.storage_driver ? [
    { path = "${local.manifests}/storage-driver.yaml", content = file("${path.module}/storage-driver.yaml") },
    # Otherwise local-path would take the claims that come before the driver. An existing cluster keeps that class.
    { path = "${local.manifests}/local-storage.yaml.skip", content = "" },
  ] : [], worker = [] }
}

resource "google_project_iam_custom_role" "volumes" {
  count = var.storage_driver ? 1 : 0

  role_id = "${replace(var.name, "-", "_")}Volumes"
  title   = "Muster volumes"
  permissions = [
    "compute.disks.create",
    "compute.disks.delete",
    "compute.disks.get",
    "compute.disks.list",
    "compute.disks.resize",
    "compute.disks.setLabels",
    "compute.disks.update",
    "compute.disks.use",
    "compute.disks.useReadOnly",
    "compute.instances.attachDisk",
    "compute.instances.detachDisk",
    "compute.instances.get",
    "compute.instances.list",
    "compute.zoneOperations.get",
    "compute.zones.list",
  ]
}

resource "google_project_iam_member" "volumes" {
  count = var.storage_driver ? 1 : 0

  project = google_project_iam_custom_role.volumes[0].project
  role    = google_project_iam_custom_role.volumes[0].id
  member  = "serviceAccount:${google_service_account.muster["server"].email}"
}

# To attach a disk, the caller must be a user of the machine's account.
resource "google_service_account_iam_member" "volumes" {
  for_each = var.storage_driver ? local.roles : []

  service_account_id = google_service_account.muster[each.key].name
  role               = "roles/iam.serviceAccountUser"
  member             = "serviceAccount:${google_service_account.muster["server"].email}"
}
