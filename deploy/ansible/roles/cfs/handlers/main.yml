---
- name: Reload systemd
  ansible.builtin.systemd:
    daemon_reload: true

- name: Take a backup
  ansible.builtin.systemd:
    name: cfs-backup.service
    state: started

- name: Reload Prometheus
  ansible.builtin.systemd:
    name: prometheus
    state: reloaded
