output "api_url" {
  description = "Address of the Kubernetes API"
  value       = "https://${local.api_host}:6443"
}

output "next" {
  description = "The command that waits for the cluster and writes a kubeconfig"
  value       = "muster kubeconfig --server https://${local.api_host}:6443 --token-file token > admin.yaml"
}

output "web_address" {
  description = "With web_cidrs: the target for your site's DNS record"
  value       = one(hcloud_load_balancer.web[*].ipv4)
}

output "machines" {
  description = "Public addresses of the machines, by name"
  value       = { for machine in concat(hcloud_server.muster, hcloud_server.workers, values(hcloud_server.pools)) : machine.name => machine.ipv4_address }
}

output "balancer" {
  description = "ID of the API's load balancer"
  value       = hcloud_load_balancer.api.id
}

output "firewall" {
  description = "ID of the machines' firewall"
  value       = hcloud_firewall.muster.id
}
