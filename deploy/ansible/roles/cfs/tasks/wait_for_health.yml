---
- name: Wait until the site is healthy
  ansible.builtin.command: cfs status --json {{ cfs_admin_option }}
  delegate_to: "{{ cfs_admin_host }}"
  register: cfs_status
  until: cfs_status.rc == 0 and (cfs_status.stdout | from_json).health == 'ok'
  retries: 60
  delay: 5
  changed_when: false
