---
# Moves the nodes to their cfs_host. No node restarts before every machine knows all new addresses,
# so an interrupted run can be repeated.
- name: Require all machines
  ansible.builtin.assert:
    that: groups['cfs'] | difference(ansible_play_batch) | length == 0
    fail_msg: Every machine has to learn the new addresses. Start them all, and omit --limit.
    quiet: true

- name: Find the changed addresses
  ansible.builtin.set_fact:
    cfs_changes: >-
      {% for machine in cfs_machines %}{% for old in machine.addresses if old != machine.host %}
      {{ old }}={{ machine.host }}
      {% endfor %}{% endfor %}

# The members of one site may not know the addresses of the other.
- name: Tell the members of each machine
  ansible.builtin.command:
    argv: "{{ ['cfs', 'node', 'readdress', '--'] + cfs_changes.split() }}"
  register: cfs_readdress
  changed_when: true
  failed_when: cfs_readdress.rc != 0 and 'no node is at' not in cfs_readdress.stderr
  any_errors_fatal: true
  when: cfs_changes.split() and cfs_machine.joined

- name: Restart the nodes that move
  ansible.builtin.systemd:
    name: "{{ cfs_units[item] }}"
    state: restarted
    no_block: true
  loop: "{{ cfs_machine.joined | intersect(['meta', 'storage']) }}"
  when: cfs_machine.addresses | difference([cfs_machine.host])

- name: Wait until the cluster has the new addresses
  ansible.builtin.command: cfs node list --json {{ cfs_admin_option }}
  delegate_to: "{{ cfs_admin_host }}"
  register: cfs_members
  until: >-
    cfs_members.rc == 0 and cfs_members.stdout | from_json
    | selectattr('name', 'in', [cfs_name, cfs_name ~ '-disk']) | selectattr('node')
    | map(attribute='address') | map('regex_replace', ':[0-9]+$', '') | list is subset([cfs_machine.host])
  retries: 60
  delay: 5
  changed_when: false
  when: cfs_machine.addresses | difference([cfs_machine.host])

- name: Wait for each site
  ansible.builtin.include_tasks: ../wait_for_health.yml
  when: cfs_is_admin
