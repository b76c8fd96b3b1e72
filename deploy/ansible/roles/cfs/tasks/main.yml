---
- name: Inspect the machines and check the inventory
  ansible.builtin.import_tasks: inspect.yml

- name: Install the software
  ansible.builtin.import_tasks: install.yml

- name: Configure the units
  ansible.builtin.import_tasks: units.yml

- name: Create the first site
  ansible.builtin.include_tasks: create.yml
  when: cfs_is_admin and cfs_site == cfs_first_site

- name: Create the second site
  ansible.builtin.include_tasks: create.yml
  when: cfs_is_admin and cfs_site != cfs_first_site

- name: Join the machines
  ansible.builtin.import_tasks: join.yml

- name: Configure each site
  ansible.builtin.include_tasks: site.yml
  when: cfs_is_admin

- name: Configure the storage classes of each site
  ansible.builtin.include_tasks: classes.yml
  when: cfs_is_admin

- name: Configure exports and shares at the current primary
  ansible.builtin.include_tasks: shares.yml
  when: cfs_is_admin and (cfs_replication.stdout | from_json).role == 'writes'

- name: Assign the storage classes at the current primary
  ansible.builtin.include_tasks: assign.yml
  when: cfs_is_admin and (cfs_replication.stdout | from_json).role == 'writes'

- name: Serve the console
  ansible.builtin.include_tasks: console.yml
  when: cfs_is_admin or 'admin' in cfs_roles

- name: Save the master key
  ansible.builtin.include_tasks: keys.yml
  when:
    - cfs_key_directory | length > 0
    - inventory_hostname == (cfs_site_machines | selectattr('roles', 'contains', 'meta') | first).id

- name: Schedule backups
  ansible.builtin.include_tasks: backup.yml
  when: cfs_is_admin and cfs_backup_destination | length > 0

- name: Configure Prometheus
  ansible.builtin.include_tasks: prometheus.yml
  when: "'prometheus' in cfs_roles"
