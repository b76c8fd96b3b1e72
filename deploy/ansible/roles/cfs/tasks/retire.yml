---
# Removes what is left of a reinstalled machine, cfs_old. Its storage node has been adopted.
- name: List the members
  ansible.builtin.command: cfs node list --json {{ cfs_admin_option }}
  register: cfs_members
  changed_when: false

# These commands are refused while the old node runs, and until the new one has taken over.
- name: Rebuild the replicas of {{ cfs_old }}
  ansible.builtin.command:
    argv: [cfs, node, out, "{{ cfs_admin_option }}", "--", "{{ cfs_old }}"]
  register: cfs_out
  until: cfs_out.rc == 0
  retries: 24
  delay: 5
  changed_when: true
  when: cfs_old in cfs_members.stdout | from_json | selectattr('role', 'eq', 'meta') | map(attribute='name')

- name: Remove the metadata node {{ cfs_old }}
  ansible.builtin.command:
    argv: [cfs, node, remove, "{{ cfs_admin_option }}", "--", "{{ cfs_old }}"]
  register: cfs_removal
  until: cfs_removal.rc == 0
  retries: 120
  delay: 5
  changed_when: true
  when: cfs_out is not skipped

- name: Forget the gateway of {{ cfs_old }}
  ansible.builtin.command:
    argv: [cfs, gateway, forget, "{{ cfs_admin_option }}", "--", "{{ cfs_old }}-gateway"]
  register: cfs_forgotten
  changed_when: cfs_forgotten.rc == 0
  failed_when: false # one that was stopped in order is not listed
  when: cfs_old ~ '-gateway' in cfs_members.stdout | from_json | map(attribute='name')

- name: Revoke the other members of {{ cfs_old }}
  ansible.builtin.command:
    argv: [cfs, node, revoke, "{{ cfs_admin_option }}", "--name={{ cfs_old }}-{{ item }}", "--role={{ item }}"]
  loop: [client, gateway, admin]
  changed_when: true
  when: cfs_old ~ '-' ~ item in cfs_members.stdout | from_json | map(attribute='name')
