# Keeps the resources of a state from before 0.4.0.
moved {
  from = aws_launch_template.muster
  to   = aws_launch_template.muster["server"]
}

moved {
  from = aws_iam_role.muster
  to   = aws_iam_role.muster["server"]
}

moved {
  from = aws_iam_instance_profile.muster
  to   = aws_iam_instance_profile.muster["server"]
}

moved {
  from = aws_iam_role_policy.token
  to   = aws_iam_role_policy.token["server"]
}

moved {
  from = aws_iam_role_policy.discovery
  to   = aws_iam_role_policy.discovery["server"]
}

moved {
  from = aws_autoscaling_group.workers[0]
  to   = aws_autoscaling_group.workers["worker"]
}
