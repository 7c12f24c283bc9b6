# A change of one of these would replace all servers together, or separate new machines from the cluster.
locals {
  fixed_inputs = {
    name       = var.name
    zones      = join(", ", local.zones)
    subnetwork = basename(var.subnetwork)
  }

  # A stack keeps the storage that it began with, because a change replaces its machines. 0.7.0 recorded none.
  began_with_driver = try(terraform_data.fixed_inputs.input.default_storage_driver, false)
}

resource "terraform_data" "fixed_inputs" {
  input = merge(local.fixed_inputs, { default_storage_driver = local.is_new_stack })

  lifecycle {
    ignore_changes = [input]
    postcondition {
      condition     = alltrue([for key, value in local.fixed_inputs : self.input[key] == value])
      error_message = "This change would destroy the cluster. Go back to ${jsonencode({ for key in keys(local.fixed_inputs) : key => self.input[key] })}. To start again with other values, run terraform destroy with these first."
    }
  }
}
