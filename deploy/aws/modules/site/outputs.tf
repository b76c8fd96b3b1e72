output "vpc_id" {
  description = "The site's VPC."
  value       = aws_vpc.site.id
}

output "route_table_id" {
  description = "The route table of the site's subnets."
  value       = aws_vpc.site.main_route_table_id
}

output "machines" {
  description = "The machines, which take the three zones in turn."
  value = [
    for index, machine in aws_instance.machine : {
      name          = machine.tags.Name
      zone          = local.zones[index % 3]
      private_ip    = machine.private_ip
      public_ip     = aws_eip.machine[index].public_ip
      instance_type = machine.instance_type
      spot          = length(machine.instance_market_options) > 0
      protected     = machine.disable_api_termination
    }
  ]
}

output "schedules" {
  description = "When the machines are started and stopped."
  value       = { for action, schedule in aws_scheduler_schedule.machines : action => schedule.schedule_expression }
}
