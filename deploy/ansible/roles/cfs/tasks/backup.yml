---
- name: Install the backup units
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: /etc/systemd/system/{{ item }}
    mode: "0644"
  loop: [cfs-backup.service, cfs-backup.timer]
  notify: [Reload systemd, Take a backup]

- name: Start the backup timer
  ansible.builtin.systemd:
    name: cfs-backup.timer
    enabled: true
    state: started
