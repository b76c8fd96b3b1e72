---
# Builds or extends the sites of an inventory. See docs/ansible.md.
- name: Deploy CFS
  hosts: cfs
  become: true
  gather_facts: false
  any_errors_fatal: true
  force_handlers: true
  roles:
    - cfs
