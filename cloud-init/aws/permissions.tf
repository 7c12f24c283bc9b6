# One role for servers, and one for workers. Workers can read neither the cluster token nor the backups.
data "aws_caller_identity" "this" {}
data "aws_region" "this" {}
data "aws_partition" "this" {}

locals {
  token_parameters = { server = "/${var.name}/token", worker = "/${var.name}/worker-token" }
  parameter_arn    = "arn:${data.aws_partition.this.partition}:ssm:${data.aws_region.this.name}:${data.aws_caller_identity.this.account_id}:parameter"
}

# The tokens are not decrypted, so they are not in Terraform's state.
check "tokens_are_stored" {
  data "aws_ssm_parameters_by_path" "tokens" {
    path            = "/${var.name}"
    with_decryption = false
  }
  assert {
    condition     = alltrue([for role in local.roles : contains(data.aws_ssm_parameters_by_path.tokens.names, local.token_parameters[role])])
    error_message = "The machines need ${join(" and ", [for role in local.roles : local.token_parameters[role]])} in the Parameter Store: see docs/clouds.md."
  }
}

resource "aws_iam_role" "muster" {
  for_each = local.roles

  name_prefix = "muster-"
  assume_role_policy = jsonencode({
    Version   = "2012-10-17"
    Statement = [{ Effect = "Allow", Action = "sts:AssumeRole", Principal = { Service = "ec2.amazonaws.com" } }]
  })

  description = "Machines of a Muster cluster"
  lifecycle {
    ignore_changes = [description]
  }
}

# Every released module has the resource above, so only a new stack gets its description.
locals {
  is_new_stack = aws_iam_role.muster["server"].description == "Machines of a Muster cluster"
}

resource "aws_iam_instance_profile" "muster" {
  for_each = local.roles

  name_prefix = "muster-"
  role        = aws_iam_role.muster[each.key].name
}

resource "aws_iam_role_policy" "token" {
  for_each = local.roles

  role = aws_iam_role.muster[each.key].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect   = "Allow"
        Action   = "ssm:GetParameter"
        Resource = "${local.parameter_arn}${local.token_parameters[each.key]}"
      },
    ]
  })
}

# AWS has no narrower resource for these calls.
resource "aws_iam_role_policy" "discovery" {
  for_each = local.roles

  role = aws_iam_role.muster[each.key].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect = "Allow"
        Action = [
          "ec2:DescribeInstances",
          "autoscaling:DescribeAutoScalingInstances",
          "autoscaling:DescribeAutoScalingGroups",
          "autoscaling:DescribeLifecycleHooks",
        ]
        Resource = "*"
      },
    ]
  })
}

resource "aws_iam_role_policy" "operation" {
  for_each = local.roles

  role = aws_iam_role.muster[each.key].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect   = "Allow"
        Action   = "s3:GetObject"
        Resource = "${aws_s3_bucket.muster.arn}/programs/*"
      },
      {
        Effect    = "Allow"
        Action    = ["autoscaling:CompleteLifecycleAction", "autoscaling:RecordLifecycleActionHeartbeat"]
        Resource  = "*"
        Condition = { StringEquals = { "autoscaling:ResourceTag/muster-group" = "${var.name}-${each.key}" } }
      },
      {
        Effect = "Allow"
        # Session Manager. AmazonSSMManagedInstanceCore would also let workers read every parameter.
        Action = [
          "ssm:UpdateInstanceInformation",
          "ssmmessages:CreateControlChannel",
          "ssmmessages:CreateDataChannel",
          "ssmmessages:OpenControlChannel",
          "ssmmessages:OpenDataChannel",
        ]
        Resource = "*"
      },
    ]
  })
}

resource "aws_iam_role_policy" "backups" {
  role = aws_iam_role.muster["server"].id
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [
      {
        Effect   = "Allow"
        Action   = "s3:ListBucket"
        Resource = aws_s3_bucket.muster.arn
      },
      {
        Effect   = "Allow"
        Action   = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
        Resource = "${aws_s3_bucket.muster.arn}/backups/*"
      },
    ]
  })
}
