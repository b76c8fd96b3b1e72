---
- name: Create the console's drop-in directory
  ansible.builtin.file:
    path: /etc/systemd/system/cfs-console.service.d
    state: directory
    mode: "0755"

- name: Set the console's options
  ansible.builtin.template:
    src: console.conf.j2
    dest: /etc/systemd/system/cfs-console.service.d/ansible.conf
    mode: "0644"
  register: cfs_console_unit

- name: Start or stop the console
  ansible.builtin.systemd:
    name: cfs-console
    daemon_reload: "{{ cfs_console_unit.changed }}"
    enabled: "{{ cfs_console_listen | length > 0 }}"
    state: "{{ 'stopped' if not cfs_console_listen else 'restarted' if cfs_console_unit.changed else 'started' }}"
