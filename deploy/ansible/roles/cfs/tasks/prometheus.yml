---
- name: Write the Prometheus configuration
  ansible.builtin.template:
    src: prometheus.yml.j2
    dest: /etc/prometheus/prometheus.yml
    mode: "0644"
    backup: true
    validate: promtool check config %s
  notify: Reload Prometheus

- name: Start Prometheus
  ansible.builtin.systemd:
    name: prometheus
    enabled: true
    state: started
