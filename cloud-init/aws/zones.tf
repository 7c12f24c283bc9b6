# Chooses each group's zones. A volume stays in its zone, and AWS launches a replacement in the group's emptiest zone.
# So a group gets no more zones than machines, and then each zone keeps a machine for its volumes.
data "aws_subnet" "machines" {
  count = length(local.all_subnets)
  id    = local.all_subnets[count.index]
}

# Not every zone has every machine type.
data "aws_ec2_instance_type_offerings" "zones" {
  for_each = local.groups

  location_type = "availability-zone"
  filter {
    name   = "instance-type"
    values = each.value.types
  }
}

data "aws_instances" "in_subnet" {
  for_each = { for pair in setproduct(keys(local.groups), range(length(local.all_subnets))) : "${pair[0]}/${pair[1]}" => {
    group  = pair[0]
    subnet = local.all_subnets[pair[1]]
  } }

  instance_tags        = { Name = "${var.name}-${each.value.group}", muster-cluster = var.name }
  instance_state_names = ["pending", "running"]
  filter {
    name   = "subnet-id"
    values = [each.value.subnet]
  }
}

# Recorded once, so that neither a machine that is missing for a moment nor a new offer of AWS moves a group.
resource "terraform_data" "first_zones" {
  for_each = local.groups

  input = {
    offering = local.offering_zones[each.key]
    occupied = sort(distinct([
      for index, subnet in data.aws_subnet.machines : subnet.availability_zone
      if length(data.aws_instances.in_subnet["${each.key}/${index}"].ids) > 0
    ]))
  }
  lifecycle {
    ignore_changes = [input]
  }
}

locals {
  offering_zones = { for key in keys(local.groups) : key => sort(setintersection(
    data.aws_subnet.machines[*].availability_zone,
    data.aws_ec2_instance_type_offerings.zones[key].locations,
  )) }

  # The zones in which a group was found come first, because its volumes are there.
  ranked_zones = { for key, first in terraform_data.first_zones : key => [
    for zone in distinct(concat(first.input.occupied, first.input.offering, local.offering_zones[key])) : zone
    if contains(local.offering_zones[key], zone)
  ] }
  # In the default VPC, all volumes stay within three of the servers' zones.
  volume_zones = [for rank, zone in local.ranked_zones["server"] : zone if rank < 3]
  usable_zones = { for key, zones in local.ranked_zones : key => [
    for zone in zones : zone if !local.has_driver || var.subnets != null || contains(local.volume_zones, zone)
  ] }

  # An autoscaler may already have spread a group over more zones than its smallest size.
  most_zones = { for key, group in local.groups : key => max(
    1,
    group.size,
    group.max_size > group.size ? length(terraform_data.first_zones[key].input.occupied) : 0,
  ) }
  zones = { for key, zones in local.usable_zones : key => [for rank, zone in zones : zone if rank < local.most_zones[key]] }

  subnets = { for key, zones in local.zones : key => [
    for subnet in data.aws_subnet.machines : subnet.id if contains(zones, subnet.availability_zone)
  ] }
}
