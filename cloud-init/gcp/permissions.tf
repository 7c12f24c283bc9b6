# One service account for servers, and one for workers. Workers cannot read the cluster token.
locals {
  token_secrets = { server = "${var.name}-token", worker = "${var.name}-worker-token" }
  # An account's ID has at least six characters.
  account_ids = { server = length(var.name) < 6 ? "${var.name}-server" : var.name, worker = "${var.name}-worker" }
}

resource "google_service_account" "muster" {
  for_each   = local.roles
  account_id = local.account_ids[each.key]

  description = "Machines of a Muster cluster"
  lifecycle {
    ignore_changes = [description]
  }
}

# Every released module has the resource above, so only a new stack gets its description.
locals {
  is_new_stack = google_service_account.muster["server"].description == "Machines of a Muster cluster"
}

resource "google_secret_manager_secret_iam_member" "token" {
  for_each = local.roles

  secret_id = local.token_secrets[each.key]
  role      = "roles/secretmanager.secretAccessor"
  member    = "serviceAccount:${google_service_account.muster[each.key].email}"
}

# To find the machines of the own group, and the largest size that an autoscaler may give it.
resource "google_project_iam_custom_role" "discovery" {
  role_id     = "${replace(var.name, "-", "_")}Discovery"
  title       = "Muster discovery"
  permissions = ["compute.instances.list", "compute.instances.get", "compute.autoscalers.list"]
}

resource "google_project_iam_member" "discovery" {
  for_each = local.roles

  project = google_project_iam_custom_role.discovery.project
  role    = google_project_iam_custom_role.discovery.id
  member  = "serviceAccount:${google_service_account.muster[each.key].email}"
}
