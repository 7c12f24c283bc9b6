# The driver for managed disks. Its pods use the host's network, so other pods still cannot reach the metadata service.
locals {
  manifests = "/var/lib/rancher/k3s/server/manifests"

  has_driver = coalesce(var.storage_driver, local.began_with_driver)
  # k3s makes local-path the default class, and the group deletes those volumes with their machines. The file keeps
  # k3s from installing it. A cluster that has the class keeps it.
  has_local_path     = coalesce(var.local_path, !local.has_driver && !local.began_with_driver)
  without_local_path = local.has_local_path ? [] : [{ path = "${local.manifests}/local-storage.yaml.skip", content = "" }]

  driver_objects = [
    {
      apiVersion = "helm.cattle.io/v1"
      kind       = "HelmChart"
      metadata   = { name = "storage-driver", namespace = "kube-system" }
      spec = {
        repo          = "https://raw.githubusercontent.com/kubernetes-sigs/azuredisk-csi-driver/master/charts"
        chart         = "azuredisk-csi-driver"
        version       = "1.34.5"
        valuesContent = jsonencode({ controller = { runOnControlPlane = true }, windows = { enabled = false } })
      }
    },
    # The driver reads its settings from this Secret. They contain no password.
    {
      apiVersion = "v1"
      kind       = "Secret"
      metadata   = { name = "azure-cloud-provider", namespace = "kube-system" }
      stringData = {
        cloud-config = jsonencode({
          cloud                       = "AzurePublicCloud"
          tenantId                    = azurerm_user_assigned_identity.muster["server"].tenant_id
          subscriptionId              = split("/", data.azurerm_resource_group.this.id)[2]
          resourceGroup               = var.resource_group
          location                    = local.fixed_inputs.location
          vmType                      = "vmss"
          useManagedIdentityExtension = true
          useInstanceMetadata         = true
        })
      }
    },
    {
      apiVersion = "storage.k8s.io/v1"
      kind       = "StorageClass"
      metadata   = { name = "managed-disk", annotations = { "storageclass.kubernetes.io/is-default-class" = "true" } }

      provisioner          = "disk.csi.azure.com"
      volumeBindingMode    = "WaitForFirstConsumer"
      allowVolumeExpansion = true
      # A zone-redundant disk can follow its pod into any zone.
      parameters = { skuName = length(local.region_zones) > 0 ? "StandardSSD_ZRS" : "StandardSSD_LRS" }
    },
  ]

  driver_files = { server = concat(local.has_driver ? [
    { path = "${local.manifests}/storage-driver.yaml", content = join("---\n", [for object in local.driver_objects : yamlencode(object)]) },
  ] : [], local.without_local_path), worker = [] }

  volume_scopes = { group = data.azurerm_resource_group.this.id, subnet = var.subnet }
}

resource "azurerm_role_definition" "volumes" {
  count = local.has_driver ? 1 : 0

  name  = "muster volumes ${local.deployment_hash}"
  scope = data.azurerm_resource_group.this.id
  # The subnet may be in another resource group.
  assignable_scopes = distinct([data.azurerm_resource_group.this.id, join("/", slice(split("/", var.subnet), 0, 5))])
  permissions {
    actions = [
      "Microsoft.Compute/disks/read",
      "Microsoft.Compute/disks/write",
      "Microsoft.Compute/disks/delete",
      "Microsoft.Compute/locations/operations/read",
      "Microsoft.Compute/locations/DiskOperations/read",
      "Microsoft.Compute/virtualMachines/read",
      "Microsoft.Compute/virtualMachineScaleSets/virtualMachines/write",
      "Microsoft.Resources/subscriptions/resourceGroups/read",
      # To attach a disk is to change a machine, and Azure checks what else that machine uses.
      "Microsoft.ManagedIdentity/userAssignedIdentities/assign/action",
      "Microsoft.Network/loadBalancers/backendAddressPools/join/action",
      "Microsoft.Network/networkSecurityGroups/join/action",
      "Microsoft.Network/virtualNetworks/subnets/join/action",
    ]
  }
}

resource "azurerm_role_assignment" "volumes" {
  for_each = local.has_driver ? local.volume_scopes : {}

  scope              = each.value
  role_definition_id = azurerm_role_definition.volumes[0].role_definition_resource_id
  principal_id       = azurerm_user_assigned_identity.muster["server"].principal_id
}
