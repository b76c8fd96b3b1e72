---
# All of this replicates to the secondary site.
- name: Create the directories
  ansible.builtin.file:
    path: /cfs/{{ item.path }}
    state: directory
    follow: false
    owner: "{{ item.owner | default(omit) }}"
    group: "{{ item.group | default(omit) }}"
    mode: "{{ item.mode | default(omit) }}"
  delegate_to: "{{ cfs_site_machines | selectattr('roles', 'contains', 'client') | map(attribute='id') | first | default(inventory_hostname) }}"
  loop: "{{ cfs_directories }}"

- name: Add the NFS exports
  ansible.builtin.command:
    argv: >-
      {{ ['cfs', 'nfs', 'export', 'add', '--json', cfs_admin_option, '--to', item.to,
          '--squash', item.squash | default('root')]
         + (['--read-only'] if item.read_only | default(false) | bool else []) + ['--', item.path] }}
  loop: "{{ cfs_nfs_exports }}"
  register: cfs_export
  changed_when: cfs_export.rc == 0 and (cfs_export.stdout | from_json).changed

- name: Add the SMB shares
  ansible.builtin.command:
    argv: >-
      {{ ['cfs', 'smb', 'share', 'add', '--json', cfs_admin_option]
         + (['--read-only'] if item.read_only | default(false) | bool else [])
         + (['--time-machine', item.time_machine] if item.time_machine is defined else [])
         + (['--allow', item.allow | join(',')] if item.allow | default([]) else [])
         + (['--allow-read', item.allow_read | join(',')] if item.allow_read | default([]) else [])
         + (['--admin', item.admins | join(',')] if item.admins | default([]) else [])
         + (['--smb-only'] if item.smb_only | default(false) | bool else []) + ['--', item.name, item.path] }}
  loop: "{{ cfs_smb_shares }}"
  register: cfs_share
  changed_when: cfs_share.rc == 0 and (cfs_share.stdout | from_json).changed

- name: Add the SMB users
  ansible.builtin.command:
    argv: >-
      {{ ['cfs', 'smb', 'user', 'add', '--json', cfs_admin_option, '--password-stdin',
          '--user', item.uid, '--group', item.gid, '--volume', item.volume | default(''), '--', item.name] }}
    stdin: "{{ item.password }}"
  loop: "{{ cfs_smb_users }}"
  register: cfs_user
  changed_when: cfs_user.rc == 0 and (cfs_user.stdout | from_json).changed
  failed_when: false
  no_log: true

- name: Report errors without the passwords
  ansible.builtin.fail:
    msg: "{{ item }}"
  loop: "{{ cfs_user.results | selectattr('rc') | map(attribute='stderr') | list }}"
