---
- name: Move leadership and service addresses away
  ansible.builtin.command:
    argv: [cfs, node, maintenance, "{{ cfs_admin_option }}", --for, "{{ cfs_duration }}", "--", "{{ cfs_name }}"]
  delegate_to: "{{ cfs_admin_host }}"
  changed_when: true
