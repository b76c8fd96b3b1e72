---
# Runs one operation on deployed sites: -e cfs_operation=NAME. See docs/ansible.md.
- name: Operate CFS
  hosts: cfs
  become: true
  gather_facts: false
  tasks:
    - name: Run an operation
      ansible.builtin.import_role:
        name: cfs
        tasks_from: operate.yml
