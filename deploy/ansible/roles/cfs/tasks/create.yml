---
- name: Invite the secondary site
  ansible.builtin.include_tasks: secret.yml
  vars:
    cfs_argv: [cfs, site, invite, "{{ cfs_admin_option }}", "--", "{{ cfs_site }}"]
    cfs_on: "{{ hostvars[(cfs_machines | selectattr('site', 'eq', cfs_first_site) | first).id].cfs_admin_host }}"
  when: cfs_site_is_new and cfs_site != cfs_first_site

- name: Create the cluster
  ansible.builtin.include_tasks: secret.yml
  vars:
    cfs_argv: >-
      {{ ['cfs', 'cluster', 'init', '--dir=/var/lib/cfs/meta', '--admin=/var/lib/cfs/admin',
          '--name', cfs_site, '--node', cfs_name, '--host', cfs_host, '--port=7001',
          '--domain', cfs_domain, '--profile', cfs_profile, '--start']
         + ([] if cfs_site == cfs_first_site else ['--follow=-']) + cfs_init_options }}
    cfs_stdin: "{{ cfs_secret.stdout | default('') }}"
  when: cfs_site_is_new
