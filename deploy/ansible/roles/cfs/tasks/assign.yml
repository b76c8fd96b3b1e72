---
- name: List the directories that have a storage class
  ansible.builtin.command: cfs class list --json {{ cfs_admin_option }}
  register: cfs_assigned
  # A new root leader knows them once it has walked the file system. Assigning again is harmless.
  changed_when: false
  when: cfs_directories | selectattr('storage_class', 'defined') | list | length > 0

- name: Assign the storage classes
  ansible.builtin.command:
    argv: [cfs, class, assign, --detach, "{{ cfs_admin_option }}", "--", "{{ cfs_path }}", "{{ item.storage_class }}"]
  loop: "{{ cfs_directories | selectattr('storage_class', 'defined') | list }}"
  vars:
    cfs_path: "/{{ item.path | trim('/') }}"
  changed_when: true
  when: (cfs_assigned.stdout | from_json).directories.get(cfs_path) != item.storage_class
