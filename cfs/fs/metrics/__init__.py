"""Monitoring: Prometheus metrics, alert rules and health checks.

table       the name, type, unit, labels and meaning of every metric
page        the Prometheus text format
process     metrics common to all processes
nodes       metrics and health of metadata and storage nodes
clients     metrics and health of mounts and gateways
cluster     cluster-wide metrics, exported by the root leader
reports     metrics of the file index, costs and the forecast
volumes     metrics of each volume
panels      the contents of the Grafana dashboards
grafana     renders the dashboards as JSON
alerts      an alert rule for each kind of problem
nfs         the metrics of a gateway's NFS service
manual      generates `docs/metrics.md`
"""
