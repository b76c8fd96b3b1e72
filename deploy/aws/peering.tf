# The sites replicate over their private addresses.

resource "aws_vpc_peering_connection" "sites" {
  count    = local.secondaries
  provider = aws.a

  vpc_id      = module.site_a.vpc_id
  peer_vpc_id = module.site_b[0].vpc_id
  peer_region = var.site_b.region
}

resource "aws_vpc_peering_connection_accepter" "sites" {
  count    = local.secondaries
  provider = aws.b

  vpc_peering_connection_id = aws_vpc_peering_connection.sites[0].id
  auto_accept               = true
}

resource "aws_route" "a_to_b" {
  count    = local.secondaries
  provider = aws.a

  route_table_id            = module.site_a.route_table_id
  destination_cidr_block    = var.site_b.cidr
  vpc_peering_connection_id = aws_vpc_peering_connection_accepter.sites[0].id
}

resource "aws_route" "b_to_a" {
  count    = local.secondaries
  provider = aws.b

  route_table_id            = module.site_b[0].route_table_id
  destination_cidr_block    = var.site_a.cidr
  vpc_peering_connection_id = aws_vpc_peering_connection_accepter.sites[0].id
}
