data "aws_subnets" "default" {
  filter {
    name   = "default-for-az"
    values = ["true"]
  }
  lifecycle {
    postcondition {
      condition     = var.subnets != null || length(self.ids) > 0
      error_message = "This region has no default VPC. Set subnets."
    }
  }
}

data "aws_subnet" "balancer" {
  count = length(local.balancer_subnets)
  id    = local.balancer_subnets[count.index]
}

data "aws_vpc" "this" {
  id = data.aws_subnet.balancer[0].vpc_id
}

locals {
  all_subnets      = var.subnets == null ? sort(data.aws_subnets.default.ids) : var.subnets
  balancer_subnets = var.balancer_subnets == null ? local.all_subnets : var.balancer_subnets
  subnets_by_zone  = { for subnet in data.aws_subnet.balancer : subnet.availability_zone => subnet.id... }
  balanced_ports   = merge({ api = 6443, readiness = 7846 }, local.web_ports)
  api_host         = lower(aws_lb.api.dns_name)
}

resource "aws_security_group" "machines" {
  name_prefix = "muster-"
  description = "Machines of a Muster cluster"
  vpc_id      = data.aws_vpc.this.id
}

resource "aws_vpc_security_group_ingress_rule" "among_machines" {
  security_group_id            = aws_security_group.machines.id
  referenced_security_group_id = aws_security_group.machines.id
  ip_protocol                  = "-1"
}

resource "aws_vpc_security_group_ingress_rule" "from_balancer" {
  for_each = local.balanced_ports

  security_group_id            = aws_security_group.machines.id
  referenced_security_group_id = aws_security_group.balancer.id
  ip_protocol                  = "tcp"
  from_port                    = each.value
  to_port                      = each.value
}

resource "aws_vpc_security_group_egress_rule" "from_machines" {
  security_group_id = aws_security_group.machines.id
  cidr_ipv4         = "0.0.0.0/0"
  ip_protocol       = "-1"
}

resource "aws_security_group" "balancer" {
  name_prefix = "muster-api-"
  description = "Load balancer of a Muster cluster"
  vpc_id      = data.aws_vpc.this.id

  ingress {
    protocol    = "tcp"
    from_port   = 6443
    to_port     = 6443
    cidr_blocks = distinct(concat([data.aws_vpc.this.cidr_block], var.allowed_cidrs))
  }
  dynamic "ingress" {
    for_each = local.web_ports
    content {
      protocol    = "tcp"
      from_port   = ingress.value
      to_port     = ingress.value
      cidr_blocks = distinct(var.web_cidrs)
    }
  }
  dynamic "egress" {
    for_each = local.balanced_ports
    content {
      protocol    = "tcp"
      from_port   = egress.value
      to_port     = egress.value
      cidr_blocks = data.aws_vpc.this.cidr_block_associations[*].cidr_block
    }
  }
}

resource "aws_lb" "api" {
  name_prefix                      = "muster"
  load_balancer_type               = "network"
  internal                         = !var.public
  subnets                          = [for ids in local.subnets_by_zone : ids[0]]
  security_groups                  = [aws_security_group.balancer.id]
  enable_cross_zone_load_balancing = true

  lifecycle {
    precondition {
      condition     = !var.public || length(concat(var.allowed_cidrs, var.web_cidrs)) > 0
      error_message = "Nobody could reach the public address. Add your own to allowed_cidrs."
    }
  }
}

resource "aws_lb_target_group" "api" {
  name_prefix = "muster"
  vpc_id      = data.aws_vpc.this.id
  protocol    = "TCP"
  port        = 6443
  # A termination hook begins only after this time.
  deregistration_delay = 15
  # With the client's address, a server could not reach itself through the balancer.
  preserve_client_ip = false

  health_check {
    protocol            = "HTTP"
    port                = 7846
    path                = "/ready"
    matcher             = "200"
    interval            = 5
    timeout             = 3
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }
}

resource "aws_lb_listener" "api" {
  load_balancer_arn = aws_lb.api.arn
  protocol          = "TCP"
  port              = 6443

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.api.arn
  }
}

resource "aws_vpc_security_group_ingress_rule" "ssh" {
  for_each = toset(length(var.ssh_keys) > 0 ? concat([data.aws_vpc.this.cidr_block], var.allowed_cidrs) : [])

  security_group_id = aws_security_group.machines.id
  cidr_ipv4         = each.key
  ip_protocol       = "tcp"
  from_port         = 22
  to_port           = 22
}
