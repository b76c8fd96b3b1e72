variable "name" {
  description = "Prefix of the names of the site's resources."
  type        = string
}

variable "cidr" {
  description = "The IPv4 network of the site's VPC."
  type        = string

  validation {
    condition     = can(cidrnetmask(var.cidr)) && can(regex("/(1[6-9]|2[0-2])$", var.cidr))
    error_message = "Use an IPv4 network from /16 to /22."
  }
}

variable "zones" {
  description = "Three availability zones, or null for the region's first three."
  type        = list(string)

  validation {
    condition     = var.zones == null ? true : length(var.zones) == 3 && length(distinct(var.zones)) == 3
    error_message = "List three different zones."
  }
}

variable "machines" {
  description = "The number of machines."
  type        = number

  validation {
    condition     = contains(range(3, 301), var.machines)
    error_message = "Use 3 to 300 machines."
  }
}

variable "instance_type" {
  description = "The EC2 instance type."
  type        = string
}

variable "disk_gib" {
  description = "The size of each machine's volume, for the system, metadata and data."
  type        = number

  validation {
    condition     = var.disk_gib >= 20
    error_message = "Use at least 20 GiB."
  }
}

variable "cluster_cidrs" {
  description = "The networks of all sites, which may reach the ports of CFS."
  type        = set(string)
}

variable "architecture" {
  description = "The Debian architecture."
  type        = string
}

variable "ssh_public_key" {
  description = "The OpenSSH public key for the user admin."
  type        = string
}

variable "ssh_cidrs" {
  description = "The networks from which SSH is allowed."
  type        = set(string)
}

variable "spot" {
  description = "Whether to use Spot Instances."
  type        = bool
}

variable "working_hours" {
  description = "When the machines run, or null for always."
  type        = object({ start = number, stop = number, days = string, timezone = string })
}

variable "termination_protection" {
  description = "Whether AWS refuses to terminate the machines."
  type        = bool
}
