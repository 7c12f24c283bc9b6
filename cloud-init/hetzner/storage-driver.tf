# The driver for Hetzner's volumes. Only its node pods use the host's network, and so reach the metadata service.
locals {
  manifests = "/var/lib/rancher/k3s/server/manifests"

  driver_objects = [
    {
      apiVersion = "helm.cattle.io/v1"
      kind       = "HelmChart"
      metadata   = { name = "storage-driver", namespace = "kube-system" }
      spec = {
        repo    = "https://charts.hetzner.cloud"
        chart   = "hcloud-csi"
        version = "2.22.1"
        valuesContent = jsonencode({
          controller = { hcloudToken = { existingSecret = { name = "storage-driver" } } }
          node       = { hostNetwork = true }
        })
      }
    },
    {
      apiVersion = "v1"
      kind       = "Secret"
      metadata   = { name = "storage-driver", namespace = "kube-system" }
      stringData = { token = trimspace(var.storage_token) }
    },
  ]

  driver_files = var.storage_driver ? [
    {
      path        = "${local.manifests}/storage-driver.yaml"
      permissions = "0600"
      content     = join("---\n", [for object in local.driver_objects : yamlencode(object)])
    },
    # Otherwise local-path would take the claims that come before the driver. An existing cluster keeps that class.
    { path = "${local.manifests}/local-storage.yaml.skip", permissions = "0644", content = "" },
  ] : []
}
