# Keeps the resources of a state from before 0.4.0.
moved {
  from = google_service_account.muster
  to   = google_service_account.muster["server"]
}

moved {
  from = google_secret_manager_secret_iam_member.token
  to   = google_secret_manager_secret_iam_member.token["server"]
}

moved {
  from = google_project_iam_member.discovery
  to   = google_project_iam_member.discovery["server"]
}

moved {
  from = google_compute_instance_template.muster
  to   = google_compute_instance_template.muster["server"]
}

# From before 0.5.0.
moved {
  from = google_compute_instance_group_manager.muster
  to   = google_compute_instance_group_manager.muster[0]
}
