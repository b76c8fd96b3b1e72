data "aws_ami" "debian" {
  owners      = ["136693071363"] # the Debian project
  most_recent = true

  filter {
    name   = "name"
    values = ["debian-12-${var.architecture}-*"]
  }
}

resource "aws_key_pair" "admin" {
  key_name   = var.name
  public_key = var.ssh_public_key
}

resource "aws_instance" "machine" {
  count = var.machines

  ami                     = data.aws_ami.debian.id
  instance_type           = var.instance_type
  key_name                = aws_key_pair.admin.key_name
  subnet_id               = aws_subnet.zone[count.index % 3].id
  private_ip              = cidrhost(aws_subnet.zone[count.index % 3].cidr_block, 10 + floor(count.index / 3))
  vpc_security_group_ids  = [aws_security_group.machines.id]
  disable_api_termination = var.termination_protection
  tags                    = { Name = "${var.name}${count.index + 1}" }

  root_block_device {
    volume_type = "gp3"
    volume_size = var.disk_gib
    encrypted   = true # a metadata node stores the master key
  }

  metadata_options {
    http_tokens = "required"
  }

  # A persistent request keeps the volume through an interruption, and allows scheduled stops.
  dynamic "instance_market_options" {
    for_each = var.spot ? ["spot"] : []

    content {
      market_type = "spot"

      spot_options {
        spot_instance_type             = "persistent"
        instance_interruption_behavior = "stop"
      }
    }
  }

  lifecycle {
    # A newer image must not replace the machines, and their data with them.
    ignore_changes = [ami]
  }
}

# The inventory stays valid when a machine is stopped and started.
resource "aws_eip" "machine" {
  count = var.machines

  domain     = "vpc"
  instance   = aws_instance.machine[count.index].id
  tags       = aws_instance.machine[count.index].tags
  depends_on = [aws_internet_gateway.site]
}
