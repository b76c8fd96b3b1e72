---
- name: Create the key directory
  ansible.builtin.file:
    path: "{{ cfs_key_directory | expanduser | realpath }}/{{ cfs_site }}"
    state: directory
    mode: "0700"
  delegate_to: localhost
  become: false
  register: cfs_site_keys

- name: Identify the master key
  ansible.builtin.stat:
    path: /var/lib/cfs/meta/master.key
    checksum_algorithm: sha256
    get_mime: false
  register: cfs_master_key

# Each key gets its own file, because older backups still need the key that was replaced.
- name: Fetch the master key
  ansible.builtin.fetch:
    src: /var/lib/cfs/meta/master.key
    dest: "{{ cfs_site_keys.path }}/master-{{ cfs_master_key.stat.checksum[:8] }}.key"
    flat: true
  no_log: true

- name: Make the saved key private
  ansible.builtin.file:
    path: "{{ cfs_site_keys.path }}/master-{{ cfs_master_key.stat.checksum[:8] }}.key"
    mode: "0600"
  delegate_to: localhost
  become: false
