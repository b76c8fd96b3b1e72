---
- name: Require a gateway
  ansible.builtin.assert:
    that: "'gateway' in cfs_machine.joined"
    fail_msg: "{{ inventory_hostname }} has no gateway. Set cfs_target to a machine with the role gateway."
    quiet: true

- name: Allow the gateway all volumes
  ansible.builtin.command:
    argv: [cfs, gateway, allow-volumes, "{{ cfs_admin_option }}", --json, "--", "{{ cfs_machine.gateway_name }}"]
  delegate_to: "{{ cfs_admin_host }}"
  register: cfs_allowed
  changed_when: cfs_allowed.rc == 0 and (cfs_allowed.stdout | from_json).restart

# The gateway exchanges its certificate as it starts.
- name: Restart the gateway
  ansible.builtin.systemd:
    name: "{{ cfs_units.gateway }}"
    state: restarted
  when: (cfs_allowed.stdout | from_json).restart
