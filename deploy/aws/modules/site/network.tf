data "aws_availability_zones" "region" {
  filter {
    name   = "zone-type"
    values = ["availability-zone"]
  }

  lifecycle {
    postcondition {
      condition     = length(self.names) >= 3
      error_message = "The region has fewer than three availability zones. Choose another."
    }
  }
}

locals {
  zones = coalesce(var.zones, sort(data.aws_availability_zones.region.names))

  services = {
    metadata       = { protocol = "tcp", from = 7001, to = 7016 }
    storage        = { protocol = "tcp", from = 7101, to = 7101 }
    console        = { protocol = "tcp", from = 7480, to = 7480 }
    s3             = { protocol = "tcp", from = 9000, to = 9000 }
    smb            = { protocol = "tcp", from = 445, to = 445 }
    nfs            = { protocol = "tcp", from = 2049, to = 2049 }
    nfs-udp        = { protocol = "udp", from = 2049, to = 2049 }
    portmapper     = { protocol = "tcp", from = 111, to = 111 }
    portmapper-udp = { protocol = "udp", from = 111, to = 111 }
    prometheus     = { protocol = "tcp", from = 9090, to = 9090 }
    metrics        = { protocol = "tcp", from = 9310, to = 9313 }
  }
}

resource "aws_vpc" "site" {
  cidr_block = var.cidr
  tags       = { Name = var.name }
}

resource "aws_subnet" "zone" {
  count = 3

  vpc_id            = aws_vpc.site.id
  availability_zone = local.zones[count.index]
  cidr_block        = cidrsubnet(var.cidr, 2, count.index)
  tags              = { Name = "${var.name}-${local.zones[count.index]}" }
}

resource "aws_internet_gateway" "site" {
  vpc_id = aws_vpc.site.id
  tags   = { Name = var.name }
}

resource "aws_route" "internet" {
  route_table_id         = aws_vpc.site.main_route_table_id
  destination_cidr_block = "0.0.0.0/0"
  gateway_id             = aws_internet_gateway.site.id
}

resource "aws_security_group" "machines" {
  name        = var.name
  description = "CFS machines"
  vpc_id      = aws_vpc.site.id
}

resource "aws_vpc_security_group_ingress_rule" "ssh" {
  for_each = var.ssh_cidrs

  security_group_id = aws_security_group.machines.id
  description       = "ssh"
  cidr_ipv4         = each.value
  ip_protocol       = "tcp"
  from_port         = 22
  to_port           = 22
}

resource "aws_vpc_security_group_ingress_rule" "cluster" {
  for_each = {
    for pair in setproduct(keys(local.services), var.cluster_cidrs) :
    "${pair[0]} from ${pair[1]}" => merge(local.services[pair[0]], { cidr = pair[1] })
  }

  security_group_id = aws_security_group.machines.id
  description       = each.key
  cidr_ipv4         = each.value.cidr
  ip_protocol       = each.value.protocol
  from_port         = each.value.from
  to_port           = each.value.to
}

resource "aws_vpc_security_group_egress_rule" "all" {
  security_group_id = aws_security_group.machines.id
  cidr_ipv4         = "0.0.0.0/0"
  ip_protocol       = "-1"
}
