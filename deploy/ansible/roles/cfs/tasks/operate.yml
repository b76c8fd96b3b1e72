---
# Each file in operations/ is an operation. All but readdress concern one machine, cfs_target.
- name: Check the operation
  ansible.builtin.assert:
    that:
      - cfs_operation in cfs_operations
      - cfs_target in ([''] if cfs_operation == 'readdress' else ansible_play_batch)
      - not ansible_check_mode
    fail_msg: >-
      Set cfs_operation to one of {{ cfs_operations | join(', ') }}. Except for readdress, set
      cfs_target to a machine of the inventory. Omit --check.
    quiet: true
  run_once: true
  vars:
    cfs_operations: >-
      {{ query('ansible.builtin.fileglob', role_path ~ '/tasks/operations/*.yml')
         | map('basename') | map('splitext') | map('first') | sort }}

- name: Inspect the machine
  ansible.builtin.command:
    argv: [python3, "-"]
    stdin: "{{ lookup('ansible.builtin.file', 'inspect_machine.py') }}"
  register: cfs_inspection
  changed_when: false

- name: Describe the machine to the others
  ansible.builtin.set_fact:
    cfs_machine: "{{ cfs_inspection.stdout | from_json | combine(cfs_declared) }}"
  vars:
    cfs_declared: {id: "{{ inventory_hostname }}", site: "{{ cfs_site }}", host: "{{ cfs_host | lower }}"}

- name: Collect the descriptions of the machines that are reachable
  ansible.builtin.set_fact:
    cfs_machines: "{{ ansible_play_batch | map('extract', hostvars, 'cfs_machine') | list }}"

- name: Run the operation
  when: cfs_target in ['', inventory_hostname]
  block:
    - name: Require an administrator's directory
      ansible.builtin.assert:
        that: cfs_admin_candidates | length > 0 and not cfs_site_is_new
        fail_msg: No reachable machine of {{ cfs_site }} has /var/lib/cfs/admin. Start one, and omit --limit.
        quiet: true

    - name: Choose the machine that administers the site
      ansible.builtin.set_fact:
        cfs_admin_host: "{{ cfs_admin_candidates[0].id }}"

    - name: Run {{ cfs_operation }}
      ansible.builtin.include_tasks: operations/{{ cfs_operation }}.yml
