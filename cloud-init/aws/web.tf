# Every server accepts ports 80 and 443, and passes the traffic to the ingress.
locals {
  web_ports = length(var.web_cidrs) > 0 ? { http = 80, https = 443 } : {}
}

resource "aws_lb_target_group" "web" {
  for_each = local.web_ports

  name_prefix = "muster"
  vpc_id      = data.aws_vpc.this.id
  protocol    = "TCP"
  port        = each.value
  # A termination hook begins only after this time.
  deregistration_delay = 30
  # With the client's address, a pod could not reach the site through the balancer.
  preserve_client_ip = false

  # Muster fails this check until the port reaches the ingress, and again before the machine stops.
  health_check {
    protocol            = "HTTP"
    port                = 7846
    path                = "/ready/${each.value}"
    matcher             = "200"
    interval            = 5
    timeout             = 3
    healthy_threshold   = 2
    unhealthy_threshold = 2
  }
}

resource "aws_lb_listener" "web" {
  for_each = local.web_ports

  load_balancer_arn = aws_lb.api.arn
  protocol          = "TCP"
  port              = each.value

  default_action {
    type             = "forward"
    target_group_arn = aws_lb_target_group.web[each.key].arn
  }
}
