# The inventory for ../ansible/site.yml.

locals {
  # The first three machines of a site are in different zones. All others only store and mount.
  extra_roles = [["meta", "gateway"], ["meta", "gateway"], ["meta", "prometheus"]]
  sites       = merge({ a = module.site_a }, { for site in module.site_b : "b" => site })

  inventory = {
    cfs = {
      vars = { ansible_user = "admin", cfs_primary_site = "site-a" }
      children = {
        for letter, site in local.sites : "site_${letter}" => {
          vars = { cfs_site = "site-${letter}" }
          hosts = {
            for index, machine in site.machines : machine.name => {
              ansible_host = machine.public_ip
              cfs_host     = machine.private_ip
              cfs_domain   = "${machine.zone}/${machine.name}"
              cfs_roles    = concat(["storage", "client"], try(local.extra_roles[index], []))
            }
          }
        }
      }
    }
  }
}

resource "local_file" "inventory" {
  filename        = "${path.root}/inventory.yml"
  content         = yamlencode(local.inventory)
  file_permission = "0644"
}

output "inventory" {
  description = "The path of the Ansible inventory."
  value       = abspath(local_file.inventory.filename)
}

output "sites" {
  description = "The network and the machines of each site."
  value       = local.sites
}
