# Keeps the workers of a state from 0.7.0.
moved {
  from = aws_autoscaling_group.workers[0]
  to   = aws_autoscaling_group.workers["worker"]
}
