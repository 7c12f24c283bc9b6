# The driver for persistent disks. Its pods use the host's network, so other pods still cannot reach the metadata service.
locals {
  manifests = "/var/lib/rancher/k3s/server/manifests"

  has_driver = coalesce(var.storage_driver, local.began_with_driver)
  # k3s makes local-path the default class, and the group deletes those volumes with their machines. The file keeps
  # k3s from installing it. A cluster that has the class keeps it.
  has_local_path     = coalesce(var.local_path, !local.has_driver && !local.began_with_driver)
  without_local_path = local.has_local_path ? [] : [{ path = "${local.manifests}/local-storage.yaml.skip", content = "" }]

  driver_files = { server = concat(local.has_driver ? [
    { path = "${local.manifests}/storage-driver.yaml", content = file("${path.module}/storage-driver.yaml") },
  ] : [], local.without_local_path), worker = [] }
}

resource "google_project_iam_custom_role" "volumes" {
  count = local.has_driver ? 1 : 0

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
  count = local.has_driver ? 1 : 0

  project = google_project_iam_custom_role.volumes[0].project
  role    = google_project_iam_custom_role.volumes[0].id
  member  = "serviceAccount:${google_service_account.muster["server"].email}"
}

# To attach a disk, the caller must be a user of the machine's account.
resource "google_service_account_iam_member" "volumes" {
  for_each = local.has_driver ? local.roles : []

  service_account_id = google_service_account.muster[each.key].name
  role               = "roles/iam.serviceAccountUser"
  member             = "serviceAccount:${google_service_account.muster["server"].email}"
}
