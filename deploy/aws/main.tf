# The machines of one or two sites. See docs/aws.md.

locals {
  secondaries            = var.site_b == null ? 0 : 1
  cidrs                  = concat([var.site_a.cidr], var.site_b[*].cidr)
  termination_protection = coalesce(var.termination_protection, !var.spot)
}

module "site_a" {
  source    = "./modules/site"
  providers = { aws = aws.a }

  name                   = "${var.name}-a"
  cidr                   = var.site_a.cidr
  zones                  = var.site_a.zones
  machines               = var.site_a.machines
  instance_type          = var.site_a.instance_type
  disk_gib               = var.site_a.disk_gib
  cluster_cidrs          = local.cidrs
  architecture           = var.architecture
  ssh_public_key         = var.ssh_public_key
  ssh_cidrs              = var.ssh_cidrs
  spot                   = var.spot
  working_hours          = var.working_hours
  termination_protection = local.termination_protection
}

module "site_b" {
  count     = local.secondaries
  source    = "./modules/site"
  providers = { aws = aws.b }

  name                   = "${var.name}-b"
  cidr                   = var.site_b.cidr
  zones                  = var.site_b.zones
  machines               = var.site_b.machines
  instance_type          = var.site_b.instance_type
  disk_gib               = var.site_b.disk_gib
  cluster_cidrs          = local.cidrs
  architecture           = var.architecture
  ssh_public_key         = var.ssh_public_key
  ssh_cidrs              = var.ssh_cidrs
  spot                   = var.spot
  working_hours          = var.working_hours
  termination_protection = local.termination_protection
}
