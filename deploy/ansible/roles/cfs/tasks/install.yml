---
- name: Verify the package's signature
  ansible.builtin.import_tasks: verify.yml
  when: cfs_release_key | length > 0

# The gateway runs its own smbd, and Debian's would take port 445 as soon as it is installed.
- name: Mask Samba's units
  ansible.builtin.file:
    path: /etc/systemd/system/{{ item }}.service
    src: /dev/null
    state: link
    follow: false
  loop: [smbd, nmbd, samba-ad-dc, winbind]
  when: cfs_serves_smb

- name: Install Debian packages
  ansible.builtin.apt:
    name: >-
      {{ ['fuse3', 'xz-utils']
         + ([] if cfs_machine.has_time_daemon else ['systemd-timesyncd'])
         + (['samba', 'samba-vfs-modules', 'libnss-wrapper', 'winbind', 'libnss-winbind']
            if cfs_serves_smb else [])
         + (['prometheus'] if 'prometheus' in cfs_roles else []) }}
    install_recommends: false
    update_cache: true
    lock_timeout: 300

- name: Install CFS
  when: not cfs_machine.version
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ cfs_package_file }}"
        dest: /var/cache/apt/archives/
        mode: "0644"

    - name: Install the package
      ansible.builtin.apt:
        deb: /var/cache/apt/archives/{{ cfs_package_file | basename }}
        install_recommends: false
        lock_timeout: 300

- name: Enable canary upgrades
  when: cfs_release_key | length > 0
  block:
    - name: Create /etc/cfs
      ansible.builtin.file:
        path: /etc/cfs
        state: directory
        owner: root
        group: root
        mode: "0755"

    - name: Install the release key
      ansible.builtin.copy:
        src: "{{ cfs_release_key | expanduser | realpath }}"
        dest: /etc/cfs/release.pub
        owner: root
        group: root
        mode: "0644"
