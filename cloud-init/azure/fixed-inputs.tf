# A change of one of these would replace all servers together, or separate new machines from the cluster.
locals {
  fixed_inputs = {
    name           = var.name
    resource_group = var.resource_group
    location       = lower(replace(var.location, " ", ""))
    subnet         = lower(var.subnet)
  }

  # A stack keeps the default that it began with, because another series needs another quota. 0.5.0 recorded none.
  server_type = coalesce(var.server_type, try(terraform_data.fixed_inputs.input.default_server_type, "Standard_B2s"))

  # A stack keeps the storage that it began with, because a change replaces its machines. 0.7.0 recorded none.
  began_with_driver = try(terraform_data.fixed_inputs.input.default_storage_driver, false)
}

resource "terraform_data" "fixed_inputs" {
  input = merge(local.fixed_inputs, { default_server_type = "Standard_B2ls_v2", default_storage_driver = local.is_new_stack })

  lifecycle {
    ignore_changes = [input]
    postcondition {
      condition     = alltrue([for key, value in local.fixed_inputs : self.input[key] == value])
      error_message = "This change would destroy the cluster. Go back to ${jsonencode({ for key in keys(local.fixed_inputs) : key => self.input[key] })}. To start again with other values, run terraform destroy with these first."
    }
  }
}
