---
- name: Inspect the machines and check the inventory
  ansible.builtin.import_tasks: inspect.yml

- name: Require a deployed machine and the release key
  ansible.builtin.assert:
    that:
      - cfs_machine.version | length > 0
      - cfs_release_key | length > 0
    fail_msg: Set cfs_release_key, and first run site.yml with the installed version.
    quiet: true

- name: Verify the package's signature
  ansible.builtin.import_tasks: verify.yml

- name: Copy the release
  ansible.builtin.copy:
    src: "{{ cfs_package_file | dirname }}/{{ item }}"
    dest: "{{ cfs_release_directory }}/"
    mode: "0644"
    directory_mode: "0755"
  loop: ["{{ cfs_package_file | basename }}", SHA256SUMS, SHA256SUMS.sig]
  when: cfs_machine.version != cfs_version

# A failed upgrade has been rolled back, and ends the play before the other site changes.
- name: Upgrade the second site
  ansible.builtin.command:
    argv: "{{ cfs_upgrade_command }}"
  changed_when: true
  when: cfs_is_admin and cfs_site_is_behind and cfs_site != cfs_primary_site

- name: Upgrade the first site
  ansible.builtin.command:
    argv: "{{ cfs_upgrade_command }}"
  changed_when: true
  when: cfs_is_admin and cfs_site_is_behind and cfs_site == cfs_primary_site

- name: Upgrade the machines that have no upgrade agent
  when: cfs_unit_roles | length == 0 and cfs_machine.version != cfs_version
  block:
    - name: Install the package
      ansible.builtin.apt:
        deb: "{{ cfs_release_directory }}/{{ cfs_package_file | basename }}"
        install_recommends: false
        lock_timeout: 300

    - name: Restart the console
      ansible.builtin.command: systemctl try-restart cfs-console
      changed_when: true

- name: Delete the copy of the release
  ansible.builtin.file:
    path: "{{ cfs_release_directory }}"
    state: absent
