---
- name: Run verify-release.sh
  ansible.builtin.command:
    argv:
      - sh
      - "{{ role_path }}/files/verify-release.sh"
      - "{{ cfs_release_key | expanduser | realpath }}"
      - "{{ cfs_package_file }}"
  delegate_to: localhost
  become: false
  changed_when: false
