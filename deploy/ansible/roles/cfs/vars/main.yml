---
# Derived values. cfs_machines is set in tasks/inspect.yml, and shows the state before this run.
cfs_admin_option: --dir=/var/lib/cfs/admin
cfs_serves_smb: "{{ 'gateway' in cfs_roles and 'smb' in cfs_gateway_protocols }}"
cfs_units:
  meta: cfs-meta
  storage: cfs-storage
  client: cfs-mount
  gateway: "{{ 'cfs-smb-gateway' if cfs_serves_smb else 'cfs-gateway' }}"
cfs_unit_roles: "{{ ['meta', 'storage', 'client', 'gateway'] | select('in', cfs_roles) | list }}"
cfs_named_package: "{{ cfs_package | expanduser | realpath }}"
cfs_package_file: "{{ cfs_named_package | dirname }}/cfs_{{ cfs_version }}_{{ cfs_machine.architecture }}.deb"
cfs_version: "{{ (cfs_named_package | basename).split('_')[1] }}"
cfs_release_directory: /var/cache/cfs/releases/{{ cfs_version }}
cfs_upgrade_command: "{{ ['cfs', 'admin', 'upgrade', 'start', cfs_admin_option, cfs_version] + cfs_upgrade_options }}"

cfs_sites: "{{ cfs_machines | map(attribute='site') | unique | list }}"
cfs_existing_sites: "{{ cfs_machines | selectattr('joined') | map(attribute='site') | unique | list }}"
# A new site follows the existing one, even if the new one was the primary before it was lost.
cfs_first_site: "{{ (cfs_existing_sites + cfs_sites | select('eq', cfs_primary_site) | list + cfs_sites) | first }}"
cfs_site_machines: "{{ cfs_machines | selectattr('site', 'eq', cfs_site) | list }}"
cfs_site_is_new: "{{ cfs_site not in cfs_existing_sites }}"
cfs_admin_candidates: >-
  {{ cfs_site_machines | selectattr('roles', 'contains', 'meta') | list if cfs_site_is_new
     else cfs_site_machines | selectattr('joined', 'contains', 'admin') | list }}
cfs_is_admin: "{{ inventory_hostname == cfs_admin_host }}"
cfs_site_is_behind: >-
  {{ cfs_site_machines | selectattr('has_units') | rejectattr('version', 'eq', cfs_version) | list | length > 0 }}
