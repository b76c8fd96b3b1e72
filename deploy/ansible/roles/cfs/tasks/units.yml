---
- name: Create the drop-in directories
  ansible.builtin.file:
    path: /etc/systemd/system/{{ cfs_units[item] }}.service.d
    state: directory
    mode: "0755"
  loop: "{{ cfs_unit_roles }}"

- name: Set the options of the units
  ansible.builtin.template:
    src: unit.conf.j2
    dest: /etc/systemd/system/{{ cfs_units[item] }}.service.d/ansible.conf
    mode: "0644"
  loop: "{{ cfs_unit_roles }}"
  notify: Reload systemd

- name: Load the options
  ansible.builtin.meta: flush_handlers

- name: Disable the gateway unit that is not used
  ansible.builtin.systemd:
    name: "{{ 'cfs-gateway' if cfs_serves_smb else 'cfs-smb-gateway' }}"
    enabled: false
    state: stopped
  when: "'gateway' in cfs_machine.joined"

# The SMB gateway runs as root, so the user cfs must not be able to change its files. From release
# 1.2.0 on, its unit transfers the directory too.
- name: Transfer the gateway's directory to root
  ansible.builtin.command:
    cmd: "find /var/lib/cfs/gateway/ -xdev -user cfs -execdir /bin/chown --no-dereference root: {} +"
  changed_when: true
  when: cfs_serves_smb and cfs_machine.gateway_uid != 0

- name: Start the existing metadata nodes
  ansible.builtin.systemd:
    name: cfs-meta
    state: started
  when: "'meta' in cfs_machine.joined"
