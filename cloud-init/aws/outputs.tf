output "api_url" {
  description = "Address of the Kubernetes API"
  value       = "https://${local.api_host}:6443"
}

output "next" {
  description = "The command that waits for the cluster and writes a kubeconfig"
  value       = "muster kubeconfig --server https://${local.api_host}:6443 --token-file token > admin.yaml"
}

output "bucket" {
  description = "The bucket with the program and the backups"
  value       = aws_s3_bucket.muster.bucket
}

# The provider has no argument for this policy, and leaves it in place.
output "keep_machines" {
  description = "The commands that make each group keep a machine whose termination hook runs out"
  value = [
    for name in values(local.group_names) : join(" ", [
      "aws autoscaling update-auto-scaling-group --region ${data.aws_region.this.name}",
      "--auto-scaling-group-name ${name}",
      "--instance-lifecycle-policy 'RetentionTriggers={TerminateHookAbandon=retain}'",
    ])
  ]
}

output "web_address" {
  description = "With web_cidrs: the target for your site's DNS record"
  value       = length(var.web_cidrs) > 0 ? local.api_host : null
}

output "groups" {
  description = "Names of the autoscaling groups: server, worker and pool-NAME"
  value       = local.group_names
}

output "identities" {
  description = "Names of the machines' IAM roles, by role"
  value       = { for role, identity in aws_iam_role.muster : role => identity.name }
}

output "balancer" {
  description = "ARN of the load balancer"
  value       = aws_lb.api.arn
}

output "firewall" {
  description = "ID of the machines' security group"
  value       = aws_security_group.machines.id
}
