---
- name: Label the disks
  ansible.builtin.command:
    argv: [cfs, class, label, --json, "{{ cfs_admin_option }}", --disk, "{{ item.disk }}", "--", "{{ item.node }}", "{{ item.label }}"]
  loop: "{{ lookup('ansible.builtin.template', 'labels.j2') | from_yaml or [] }}"
  register: cfs_label
  changed_when: cfs_label.rc == 0 and (cfs_label.stdout | from_json).changed

- name: List the storage classes
  ansible.builtin.command: cfs class list --json {{ cfs_admin_option }}
  register: cfs_class_list
  changed_when: false
  when: cfs_storage_classes | length > 0

# The disks of a class cannot change, so the command refuses a class that exists with others.
- name: Create the storage classes
  ansible.builtin.command:
    argv: [cfs, class, create, "{{ cfs_admin_option }}", --disks, "{{ item.disks }}", --profile, "{{ item.profile }}", "--", "{{ item.name }}"]
  loop: "{{ cfs_storage_classes }}"
  changed_when: true
  when: >-
    not (cfs_class_list.stdout | from_json).classes
    | selectattr('name', 'eq', item.name) | selectattr('disks', 'eq', item.disks) | list

- name: Set their profiles and descents
  ansible.builtin.command:
    argv: >-
      {{ ['cfs', 'class', 'set', '--json', cfs_admin_option, '--profile', item.profile,
          '--after', item.after | default('never')]
         + (['--descend-to', item.descend_to] if 'descend_to' in item else []) + ['--', item.name] }}
  loop: "{{ cfs_storage_classes }}"
  register: cfs_class
  changed_when: cfs_class.rc == 0 and (cfs_class.stdout | from_json).changed
