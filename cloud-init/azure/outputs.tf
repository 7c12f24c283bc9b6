output "api_url" {
  description = "Address of the Kubernetes API"
  value       = "https://${local.api_host}:6443"
}

output "next" {
  description = "The command that waits for the cluster and writes a kubeconfig"
  value       = "muster kubeconfig --server https://${local.api_host}:6443 --token-file token > admin.yaml"
}

output "bucket" {
  description = "The storage account and the container for backups"
  value       = local.backup_bucket
}

output "web_address" {
  description = "With web_cidrs: the target for your site's DNS record"
  value       = length(var.web_cidrs) > 0 ? local.api_host : null
}

output "groups" {
  description = "IDs of the scale sets: server, worker and pool-NAME"
  value       = { for role, set in azurerm_linux_virtual_machine_scale_set.muster : role => set.id }
}

output "identities" {
  description = "Principal IDs of the machines' identities, by role"
  value       = { for role, identity in azurerm_user_assigned_identity.muster : role => identity.principal_id }
}

output "balancer" {
  description = "ID of the load balancer"
  value       = azurerm_lb.api.id
}

output "firewall" {
  description = "ID of the machines' network security group"
  value       = azurerm_network_security_group.machines.id
}
