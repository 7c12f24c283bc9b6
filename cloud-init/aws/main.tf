# A cluster on AWS: a group of servers, and one of spot workers. The steps are in docs/clouds.md.
terraform {
  required_version = ">= 1.5"
  required_providers {
    aws = {
      source  = "hashicorp/aws"
      version = "~> 5.40"
    }
  }
}

data "aws_ami" "this" {
  most_recent        = true
  include_deprecated = true
  # Canonical's account.
  owners = var.image == null ? ["099720109477"] : null
  filter {
    name   = var.image == null ? "name" : "image-id"
    values = [coalesce(var.image, "ubuntu/images/hvm-ssd-gp3/ubuntu-noble-24.04-amd64-server-*")]
  }
}

# Keeps the first stock image. Otherwise an unrelated apply could replace all machines.
resource "terraform_data" "stock_image" {
  count = var.image == null ? 1 : 0
  input = data.aws_ami.this.id
  lifecycle {
    ignore_changes = [input]
  }
}

locals {
  image_gb = [
    for disk in data.aws_ami.this.block_device_mappings : disk.ebs.volume_size
    if disk.device_name == data.aws_ami.this.root_device_name
  ]
  worker_types = distinct(concat([var.worker_type], var.other_worker_types))
  group_names  = merge({ server = aws_autoscaling_group.muster.name }, { for key, group in aws_autoscaling_group.workers : key => group.name })
}

resource "aws_launch_template" "muster" {
  for_each = local.groups

  name_prefix            = "muster-"
  image_id               = coalesce(var.image, one(terraform_data.stock_image[*].output))
  instance_type          = each.value.types[0]
  vpc_security_group_ids = concat([aws_security_group.machines.id], var.security_groups)
  user_data              = base64encode(local.user_data[each.key])

  iam_instance_profile {
    arn = aws_iam_instance_profile.muster[each.value.role].arn
  }
  block_device_mappings {
    device_name = data.aws_ami.this.root_device_name
    ebs {
      volume_size           = max(var.disk_gb, local.image_gb...)
      volume_type           = "gp3"
      encrypted             = true
      delete_on_termination = true
    }
  }
  # Pods are a second hop, so they reach neither the metadata nor the role.
  metadata_options {
    http_endpoint               = "enabled"
    http_tokens                 = "required"
    http_put_response_hop_limit = 1
  }

  lifecycle {
    precondition {
      condition     = local.installs_program || var.image != null
      error_message = "Use the modules from a release's archive, or set program to the path of Muster, or image to an image that contains it."
    }
    precondition {
      condition     = length(local.user_data[each.key]) <= 16384
      error_message = "AWS accepts 16384 bytes of user-data. Shorten settings."
    }
    precondition {
      condition     = length(local.subnets[each.key]) > 0
      error_message = "None of the cluster's zones offers the machine type ${each.value.types[0]}. Choose another type, or set subnets."
    }
  }
}

resource "aws_autoscaling_group" "muster" {
  name_prefix         = "muster-"
  min_size            = var.servers
  max_size            = var.servers
  desired_capacity    = var.servers
  vpc_zone_identifier = local.subnets["server"]
  target_group_arns   = concat([aws_lb_target_group.api.arn], [for group in aws_lb_target_group.web : group.arn])

  launch_template {
    id      = aws_launch_template.muster["server"].id
    version = aws_launch_template.muster["server"].latest_version
  }

  # Only EC2's own check: an outage of the cluster must not cost a machine its disk.
  health_check_type         = "EC2"
  health_check_grace_period = 600

  # AWS retries a failed launch. An error here would mark the group, and the next apply would destroy it.
  ignore_failed_scaling_activities = true

  dynamic "tag" {
    for_each = { Name = "${var.name}-server", muster-cluster = var.name, muster-group = "${var.name}-server" }
    content {
      key                 = tag.key
      value               = tag.value
      propagate_at_launch = true
    }
  }

  # A tenth of the group at a time, at least one machine. The new one arrives before the old one goes.
  instance_maintenance_policy {
    min_healthy_percentage = 100
    max_healthy_percentage = 110
  }
  instance_refresh {
    strategy = "Rolling"
    preferences {
      min_healthy_percentage = 100
      max_healthy_percentage = 110
      instance_warmup        = 300
    }
  }

  # Machines need these from their first boot until they have left.
  depends_on = [
    aws_iam_role_policy.token,
    aws_iam_role_policy.discovery,
    aws_iam_role_policy.operation,
    aws_iam_role_policy.backups,
    aws_vpc_security_group_ingress_rule.among_machines,
    aws_vpc_security_group_egress_rule.from_machines,
  ]
}

resource "aws_autoscaling_group" "workers" {
  for_each = { for key, group in local.groups : key => group if group.role == "worker" }

  name_prefix         = each.value.pool == null ? "muster-workers-" : "muster-${each.key}-"
  min_size            = each.value.size
  max_size            = max(each.value.size, each.value.max_size)
  vpc_zone_identifier = local.subnets[each.key]
  capacity_rebalance  = each.value.spot

  mixed_instances_policy {
    instances_distribution {
      on_demand_percentage_above_base_capacity = each.value.spot ? 0 : 100
      spot_allocation_strategy                 = "price-capacity-optimized"
    }
    launch_template {
      launch_template_specification {
        launch_template_id = aws_launch_template.muster[each.key].id
        version            = aws_launch_template.muster[each.key].latest_version
      }
      dynamic "override" {
        for_each = each.value.types
        content {
          instance_type = override.value
        }
      }
    }
  }

  # Only EC2's own check: an outage of the cluster must not cost a machine its disk.
  health_check_type         = "EC2"
  health_check_grace_period = 600

  # AWS retries a failed launch. An error here would mark the group, and the next apply would destroy it.
  ignore_failed_scaling_activities = true

  dynamic "tag" {
    for_each = { Name = "${var.name}-${each.key}", muster-cluster = var.name, muster-group = "${var.name}-worker" }
    content {
      key                 = tag.key
      value               = tag.value
      propagate_at_launch = true
    }
  }

  # A tenth of the group at a time, at least one machine. The new one arrives before the old one goes.
  instance_maintenance_policy {
    min_healthy_percentage = 100
    max_healthy_percentage = 110
  }
  instance_refresh {
    strategy = "Rolling"
    preferences {
      min_healthy_percentage = 100
      max_healthy_percentage = 110
      instance_warmup        = 60
    }
  }

  # Machines need these from their first boot until they have left.
  depends_on = [
    aws_iam_role_policy.token,
    aws_iam_role_policy.discovery,
    aws_iam_role_policy.operation,
    aws_vpc_security_group_ingress_rule.among_machines,
    aws_vpc_security_group_egress_rule.from_machines,
  ]
}

# Muster completes the hooks with these two names. As initial_lifecycle_hook, they would replace an existing group.
resource "aws_autoscaling_lifecycle_hook" "launch" {
  for_each = local.groups

  name                   = "muster-launch"
  autoscaling_group_name = local.group_names[each.key]
  lifecycle_transition   = "autoscaling:EC2_INSTANCE_LAUNCHING"
  heartbeat_timeout      = 600
  default_result         = "ABANDON"
}

resource "aws_autoscaling_lifecycle_hook" "terminate" {
  for_each = local.groups

  name                   = "muster-terminate"
  autoscaling_group_name = local.group_names[each.key]
  lifecycle_transition   = "autoscaling:EC2_INSTANCE_TERMINATING"
  heartbeat_timeout      = 300
  # AWS terminates the machine all the same, unless the group has the policy in the output keep_machines.
  default_result = "ABANDON"
}
