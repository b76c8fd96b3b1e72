---
# A disk that is marked as removed was drained by a run that was interrupted, or by hand.
- name: Drain {{ cfs_disk }}
  ansible.builtin.command:
    argv: [cfs, node, drain, "{{ cfs_admin_option }}", --json, --disk, "{{ cfs_disk }}", "--", "{{ cfs_name }}-disk"]
  delegate_to: "{{ cfs_admin_host }}"
  register: cfs_drain
  changed_when: true
  # The command also returns when the job is paused.
  failed_when: cfs_drain.rc != 0 or (cfs_drain.stdout_lines | last | from_json).state != 'done'
  when: cfs_disk not in cfs_machine.drained_disks

- name: Delete from cfs.toml the disk {{ cfs_disk }}
  ansible.builtin.command:
    argv: [runuser, -u, cfs, "--", python3, "-", /var/lib/cfs/storage/cfs.toml, "{{ cfs_disk }}"]
    stdin: "{{ lookup('ansible.builtin.file', 'unlist_disk.py') }}"
    chdir: /
  changed_when: true
