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
