# Starts the machines on working days. They are stopped every day, in case of a manual start.

locals {
  schedules = var.working_hours == null ? {} : {
    start = "cron(0 ${var.working_hours.start} ? * ${var.working_hours.days} *)"
    stop  = "cron(0 ${var.working_hours.stop} * * ? *)"
  }
}

data "aws_partition" "current" {}

resource "aws_iam_role" "scheduler" {
  count = var.working_hours == null ? 0 : 1

  name = "${var.name}-scheduler"
  assume_role_policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect    = "Allow"
      Action    = "sts:AssumeRole"
      Principal = { Service = "scheduler.amazonaws.com" }
      Condition = { StringEquals = { "aws:SourceAccount" = aws_vpc.site.owner_id } }
    }]
  })
}

resource "aws_iam_role_policy" "scheduler" {
  count = length(aws_iam_role.scheduler)

  name = "start-and-stop"
  role = aws_iam_role.scheduler[0].name
  policy = jsonencode({
    Version = "2012-10-17"
    Statement = [{
      Effect   = "Allow"
      Action   = ["ec2:StartInstances", "ec2:StopInstances"]
      Resource = aws_instance.machine[*].arn
    }]
  })
}

resource "aws_scheduler_schedule" "machines" {
  for_each = local.schedules

  name                         = "${var.name}-${each.key}"
  schedule_expression          = each.value
  schedule_expression_timezone = var.working_hours.timezone

  flexible_time_window {
    mode = "OFF"
  }

  target {
    arn      = "arn:${data.aws_partition.current.partition}:scheduler:::aws-sdk:ec2:${each.key}Instances"
    role_arn = aws_iam_role.scheduler[0].arn
    input    = jsonencode({ InstanceIds = aws_instance.machine[*].id })
  }
}
