variable "name" {
  description = "Prefix of the names of all resources."
  type        = string
  default     = "cfs"

  validation {
    condition     = can(regex("^[a-z][a-z0-9-]{0,23}$", var.name))
    error_message = "Use up to 24 lowercase letters, digits and hyphens, starting with a letter."
  }
}

variable "site_a" {
  description = "The primary site. zones defaults to the region's first three."
  type = object({
    region        = string
    cidr          = optional(string, "10.10.0.0/16")
    zones         = optional(list(string))
    machines      = optional(number, 3)
    instance_type = optional(string, "m7i.xlarge")
    disk_gib      = optional(number, 200)
  })
  nullable = false
}

variable "site_b" {
  description = "The secondary site, or null for none."
  type = object({
    region        = string
    cidr          = optional(string, "10.20.0.0/16")
    zones         = optional(list(string))
    machines      = optional(number, 3)
    instance_type = optional(string, "m7i.xlarge")
    disk_gib      = optional(number, 200)
  })
  default = null

  validation {
    # Two networks overlap if they are equal under the shorter of their prefixes.
    condition = var.site_b == null ? true : alltrue([
      for cidr in [var.site_a.cidr, var.site_b.cidr] :
      cidrhost("${cidrhost(var.site_a.cidr, 0)}/${split("/", cidr)[1]}", 0) !=
      cidrhost("${cidrhost(var.site_b.cidr, 0)}/${split("/", cidr)[1]}", 0)
    ])
    error_message = "The networks of the sites overlap. Change the cidr of one."
  }
}

variable "ssh_public_key" {
  description = "The OpenSSH public key for the user admin."
  type        = string
}

variable "ssh_cidrs" {
  description = "The IPv4 networks from which SSH is allowed."
  type        = set(string)

  validation {
    condition     = length(var.ssh_cidrs) > 0 && alltrue([for cidr in var.ssh_cidrs : can(cidrnetmask(cidr))])
    error_message = "List at least one IPv4 network, such as 203.0.113.7/32."
  }
}

variable "architecture" {
  description = "The Debian architecture, which must match the instance types and the package."
  type        = string
  default     = "amd64"

  validation {
    condition     = contains(["amd64", "arm64"], var.architecture)
    error_message = "Use amd64 or arm64."
  }
}

variable "spot" {
  description = "Use Spot Instances, which AWS may stop all at once. For test clusters."
  type        = bool
  default     = false
}

variable "working_hours" {
  description = "Run the machines only between these hours, or always if null. For test clusters."
  type = object({
    start    = optional(number, 8)
    stop     = optional(number, 19)
    days     = optional(string, "MON-FRI")
    timezone = optional(string, "UTC")
  })
  default = null

  validation {
    condition = var.working_hours == null ? true : (
      contains(range(24), var.working_hours.start) && contains(range(24), var.working_hours.stop) &&
      var.working_hours.start != var.working_hours.stop &&
      can(regex("^([,-](MON|TUE|WED|THU|FRI|SAT|SUN))+$", ",${var.working_hours.days}"))
    )
    error_message = "Use two different whole hours from 0 to 23, and days such as MON-FRI or MON,WED."
  }
}

variable "termination_protection" {
  description = "Refuse to terminate the machines, which deletes their data. Default: on, unless spot is set."
  type        = bool
  default     = null

  validation {
    condition     = !(var.spot && var.termination_protection == true)
    error_message = "Spot Instances cannot be protected. Unset spot or termination_protection."
  }
}

variable "tags" {
  description = "Further tags for all resources."
  type        = map(string)
  default     = {}
}
