---
- name: Read the settings
  ansible.builtin.command: cfs admin settings --json {{ cfs_admin_option }}
  register: cfs_current_settings
  changed_when: false
  when: cfs_settings | length > 0

- name: Change the settings
  ansible.builtin.command:
    argv: [cfs, admin, set, "{{ cfs_admin_option }}", "--", "{{ item.key }}", "{{ item.value }}"]
  loop: "{{ cfs_settings | dict2items }}"
  register: cfs_setting
  # Five metadata replicas are refused until the nodes that have just joined are in service.
  until: cfs_setting.rc == 0 or 'in service' not in cfs_setting.stderr
  retries: 12
  delay: 5
  changed_when: true
  when: (cfs_current_settings.stdout | from_json).get(item.key) != item.value

- name: Add the service addresses
  ansible.builtin.command:
    argv: [cfs, gateway, address, add, --json, "{{ cfs_admin_option }}", "--", "{{ item }}"]
  loop: "{{ cfs_service_addresses }}"
  register: cfs_address
  changed_when: cfs_address.rc == 0 and (cfs_address.stdout | from_json).changed

- name: Wait for the site
  ansible.builtin.import_tasks: wait_for_health.yml

- name: Wait until the sites are connected
  ansible.builtin.command: cfs site status --json {{ cfs_admin_option }}
  register: cfs_replication
  until: cfs_replication.rc == 0 and (cfs_sites | length == 1 or (cfs_replication.stdout | from_json).peer in cfs_sites)
  retries: 60
  delay: 5
  changed_when: false

- name: Check the inventory against the cluster
  ansible.builtin.assert:
    that: cfs_differences | length == 0
    fail_msg: "{{ cfs_differences }}"
    quiet: true
  vars:
    cfs_differences: "{{ lookup('ansible.builtin.template', 'differences.j2') | default('', true) | trim }}"
