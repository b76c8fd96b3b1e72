---
# Upgrades the sites of an inventory to cfs_package, or rolls back. See docs/canary-upgrade.md.
- name: Upgrade CFS
  hosts: cfs
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    cfs_upgrading: true
  tasks:
    - name: Run a canary upgrade
      ansible.builtin.import_role:
        name: cfs
        tasks_from: upgrade.yml
