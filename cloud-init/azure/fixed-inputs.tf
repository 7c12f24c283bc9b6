# A change of one of these would replace all servers together, or separate new machines from the cluster.
locals {
  fixed_inputs = {
    name           = var.name
    resource_group = var.resource_group
    location       = lower(replace(var.location, " ", ""))
    subnet         = lower(var.subnet)
  }
}

resource "terraform_data" "fixed_inputs" {
  input = local.fixed_inputs

  lifecycle {
    ignore_changes = [input]
    postcondition {
      condition     = self.input == local.fixed_inputs
      error_message = "This change would destroy the cluster. Go back to ${jsonencode(self.input)}. To start again with other values, run terraform destroy with these first."
    }
  }
}
