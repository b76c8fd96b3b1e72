---
# Ending it while a node is still down would start that node's rebuild.
- name: Wait until the machine's nodes are back
  ansible.builtin.command: cfs node list --json {{ cfs_admin_option }}
  delegate_to: "{{ cfs_admin_host }}"
  register: cfs_members
  until: >-
    cfs_members.rc == 0 and not cfs_members.stdout | from_json
    | selectattr('name', 'in', [cfs_name, cfs_name ~ '-disk']) | selectattr('state', 'eq', 'down') | list
  retries: 60
  delay: 5
  changed_when: false

- name: End the maintenance
  ansible.builtin.command:
    argv: [cfs, node, maintenance, "{{ cfs_admin_option }}", --end, --json, "--", "{{ cfs_name }}"]
  delegate_to: "{{ cfs_admin_host }}"
  register: cfs_ended
  changed_when: cfs_ended.rc == 0 and (cfs_ended.stdout | from_json).changed
