# All providers are mocked: these tests need no credentials and create nothing.

mock_provider "aws" {
  alias = "a"

  mock_data "aws_availability_zones" {
    defaults = { names = ["eu-central-1a", "eu-central-1b", "eu-central-1c"] }
  }
  mock_data "aws_partition" {
    defaults = { partition = "aws" }
  }
  mock_resource "aws_iam_role" {
    defaults = { arn = "arn:aws:iam::123456789012:role/scheduler" }
  }
  mock_resource "aws_eip" {
    defaults = { public_ip = "192.0.2.1" }
  }
}

mock_provider "aws" {
  alias = "b"

  mock_data "aws_availability_zones" {
    defaults = { names = ["eu-west-1a", "eu-west-1b", "eu-west-1c"] }
  }
  mock_data "aws_partition" {
    defaults = { partition = "aws" }
  }
  mock_resource "aws_iam_role" {
    defaults = { arn = "arn:aws:iam::123456789012:role/scheduler" }
  }
  mock_resource "aws_eip" {
    defaults = { public_ip = "192.0.2.2" }
  }
}

mock_provider "local" {}

variables {
  site_a         = { region = "eu-central-1" }
  ssh_public_key = "ssh-ed25519 AAAA test"
  ssh_cidrs      = ["203.0.113.7/32"]
}

run "one_production_site" {
  command = plan

  assert {
    condition     = keys(local.inventory.cfs.children) == ["site_a"] && length(aws_vpc_peering_connection.sites) == 0
    error_message = "A second site is planned."
  }
  assert {
    condition     = length(module.site_a.schedules) == 0 && alltrue([for machine in module.site_a.machines : machine.protected && !machine.spot])
    error_message = "By default, machines must be protected and run all the time."
  }
}

run "invalid_options_are_refused" {
  command = plan

  variables {
    site_b                 = { region = "eu-west-1", cidr = "10.10.64.0/20" }
    working_hours          = { stop = 24 }
    spot                   = true
    termination_protection = true
  }

  expect_failures = [var.site_b, var.working_hours, var.termination_protection]
}

run "two_test_sites" {
  variables {
    site_b        = { region = "eu-west-1", machines = 4, instance_type = "t3.medium" }
    spot          = true
    working_hours = { start = 7, timezone = "Europe/Berlin" }
  }

  assert {
    condition = yamldecode(local_file.inventory.content).cfs.children.site_b.hosts["cfs-b4"] == {
      ansible_host = "192.0.2.2"
      cfs_host     = "10.20.0.11"
      cfs_domain   = "eu-west-1a/cfs-b4"
      cfs_roles    = ["storage", "client"]
    }
    error_message = "The inventory describes the fourth machine wrongly."
  }
  assert {
    condition = alltrue([
      for site in local.inventory.cfs.children :
      length(distinct([for host in site.hosts : dirname(host.cfs_domain) if contains(host.cfs_roles, "meta")])) == 3
    ])
    error_message = "Each site needs metadata nodes in three zones."
  }
  assert {
    condition     = aws_route.a_to_b[0].destination_cidr_block == "10.20.0.0/16" && aws_route.b_to_a[0].destination_cidr_block == "10.10.0.0/16"
    error_message = "The sites have no routes to each other."
  }
  assert {
    condition     = alltrue([for machine in module.site_b[0].machines : machine.spot && !machine.protected && machine.instance_type == "t3.medium"])
    error_message = "The size or the spot option did not reach the machines."
  }
  assert {
    condition     = module.site_b[0].schedules == { start = "cron(0 7 ? * MON-FRI *)", stop = "cron(0 19 * * ? *)" }
    error_message = "The schedules do not match the working hours."
  }
}
