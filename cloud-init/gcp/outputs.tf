output "api_url" {
  description = "Address of the Kubernetes API"
  value       = "https://${local.api_host}:6443"
}

output "next" {
  description = "The command that waits for the cluster and writes a kubeconfig"
  value       = "muster kubeconfig --server https://${local.api_host}:6443 --token-file token > admin.yaml"
}

output "bucket" {
  description = "The bucket for backups"
  value       = "gs://${google_storage_bucket.backups.name}"
}

output "web_address" {
  description = "With web_cidrs: the target for your site's DNS record"
  value       = one(google_compute_address.web[*].address)
}

output "groups" {
  description = "IDs of the managed instance groups: server, worker and pool-NAME"
  value = merge(
    { server = google_compute_instance_group_manager.muster[*].id, worker = google_compute_instance_group_manager.workers[*].id },
    { for key, group in google_compute_instance_group_manager.pools : "pool-${dirname(key)}" => group.id... },
  )
}

output "identities" {
  description = "The machines' service accounts, by role"
  value       = { for role, account in google_service_account.muster : role => account.email }
}

output "balancer" {
  description = "ID of the API's backend service"
  value       = google_compute_region_backend_service.api.id
}
