---
# Drains the disks that the node has and cfs_disks no longer lists.
- name: Check the remaining disks
  ansible.builtin.assert:
    that: cfs_kept | length > 0 and cfs_kept is subset(cfs_machine.disks)
    fail_msg: >-
      cfs_disks must list those of the node's disks that stay. It has
      {{ cfs_machine.disks | join(', ') or 'none' }}.
    quiet: true
  vars:
    cfs_kept: "{{ cfs_disks | map('regex_replace', '/+$', '') | list }}"

- name: Drain each disk that is no longer listed
  ansible.builtin.include_tasks: ../drain_disk.yml
  loop: "{{ cfs_machine.disks | difference(cfs_disks | map('regex_replace', '/+$', '') | list) | sort }}"
  loop_control:
    loop_var: cfs_disk
