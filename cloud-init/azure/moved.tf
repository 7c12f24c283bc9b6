# Keeps the resources of a state from before 0.4.0.
moved {
  from = azurerm_user_assigned_identity.muster
  to   = azurerm_user_assigned_identity.muster["server"]
}

moved {
  from = azurerm_role_assignment.token
  to   = azurerm_role_assignment.token["server"]
}

moved {
  from = azurerm_linux_virtual_machine_scale_set.muster
  to   = azurerm_linux_virtual_machine_scale_set.muster["server"]
}

moved {
  from = azurerm_role_assignment.discovery
  to   = azurerm_role_assignment.discovery["server"]
}
