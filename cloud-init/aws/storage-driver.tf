# The EBS driver. Only its controller can use the servers' role: other pods still cannot reach the metadata service.
locals {
  manifests = "/var/lib/rancher/k3s/server/manifests"

  has_driver = coalesce(var.storage_driver, local.began_with_driver)
  # k3s makes local-path the default class, and the group deletes those volumes with their machines. The file keeps
  # k3s from installing it. A cluster that has the class keeps it.
  has_local_path     = coalesce(var.local_path, !local.has_driver && !local.began_with_driver)
  without_local_path = local.has_local_path ? [] : [{ path = "${local.manifests}/local-storage.yaml.skip", content = "" }]

  driver_values = {
    controller = {
      region          = data.aws_region.this.name
      k8sTagClusterId = var.name
      nodeSelector    = { "node-role.kubernetes.io/control-plane" = "true" }
      # The chart has no value for the controller's network, and writes this one into the pod's spec without quotes.
      priorityClassName = "system-cluster-critical\n      hostNetwork: true"
      # Muster blocks the metadata service for local users, and the chart's own user is one.
      securityContext = { runAsNonRoot = false, runAsUser = 0, runAsGroup = 0, fsGroup = 0 }
    }
    # It reads the Node's provider ID, zone and region.
    node = { metadataSources = "kubernetes", enableWindows = false }
    storageClasses = [{
      name                 = "ebs"
      annotations          = { "storageclass.kubernetes.io/is-default-class" = "true" }
      allowVolumeExpansion = true
      parameters           = { type = "gp3", encrypted = "true" }
    }]
  }

  driver_chart = {
    apiVersion = "helm.cattle.io/v1"
    kind       = "HelmChart"
    metadata   = { name = "storage-driver", namespace = "kube-system" }
    spec = {
      repo          = "https://kubernetes-sigs.github.io/aws-ebs-csi-driver"
      chart         = "aws-ebs-csi-driver"
      version       = "2.64.0"
      valuesContent = jsonencode(local.driver_values)
    }
  }

  region_label_file = {
    path    = "/etc/rancher/k3s/config.yaml.d/50-region.yaml"
    content = yamlencode({ "node-label+" = ["topology.kubernetes.io/region=${data.aws_region.this.name}"] })
  }

  driver_files = { server = concat(local.has_driver ? [
    local.region_label_file,
    { path = "${local.manifests}/storage-driver.yaml", content = yamlencode(local.driver_chart) },
  ] : [], local.without_local_path), worker = local.has_driver ? [local.region_label_file] : [] }

  ec2_arn = "arn:${data.aws_partition.this.partition}:ec2:${data.aws_region.this.name}:${data.aws_caller_identity.this.account_id}"
}

# The driver tags each volume with k8sTagClusterId. It can change no other volume, and no other cluster's machine.
resource "aws_iam_role_policy" "volumes" {
  count = local.has_driver ? 1 : 0

  role = aws_iam_role.muster["server"].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect = "Allow"
        Action = [
          "ec2:DescribeAvailabilityZones",
          "ec2:DescribeInstances",
          "ec2:DescribeInstanceTypes",
          "ec2:DescribeSnapshots",
          "ec2:DescribeVolumes",
          "ec2:DescribeVolumesModifications",
          "ec2:DescribeVolumeStatus",
        ]
        Resource = "*"
      },
      {
        Effect    = "Allow"
        Action    = "ec2:CreateVolume"
        Resource  = "${local.ec2_arn}:volume/*"
        Condition = { StringEquals = { "aws:RequestTag/ebs.csi.aws.com/cluster-name" = var.name } }
      },
      {
        Effect    = "Allow"
        Action    = "ec2:CreateTags"
        Resource  = "${local.ec2_arn}:volume/*"
        Condition = { StringEquals = { "ec2:CreateAction" = "CreateVolume" } }
      },
      {
        Effect    = "Allow"
        Action    = ["ec2:AttachVolume", "ec2:DetachVolume", "ec2:ModifyVolume", "ec2:DeleteVolume", "ec2:CreateTags"]
        Resource  = "${local.ec2_arn}:volume/*"
        Condition = { StringEquals = { "ec2:ResourceTag/ebs.csi.aws.com/cluster-name" = var.name } }
      },
      {
        Effect    = "Allow"
        Action    = ["ec2:AttachVolume", "ec2:DetachVolume"]
        Resource  = "${local.ec2_arn}:instance/*"
        Condition = { StringEquals = { "ec2:ResourceTag/muster-cluster" = var.name } }
      },
    ]
  })
}
