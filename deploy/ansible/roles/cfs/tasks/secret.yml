---
# Runs the command cfs_argv on the machine cfs_on, with cfs_stdin as its input. Input and output are
# secret, so only its error message is shown. The result is in cfs_secret.
- name: Run {{ cfs_argv[:3] | join(' ') }}
  ansible.builtin.command:
    argv: "{{ cfs_argv }}"
    stdin: "{{ cfs_stdin | default(omit) }}"
  delegate_to: "{{ cfs_on | default(inventory_hostname) }}"
  register: cfs_secret
  changed_when: true
  failed_when: false
  no_log: true

- name: Report the error
  ansible.builtin.fail:
    msg: "{{ cfs_secret.stderr | default(cfs_secret.msg, true) }}"
  when: cfs_secret.rc | default(1) != 0
