"""Services of the cluster-control (root) Raft group: map, membership, enrolment, status and jobs.

server      assembles this package for one metadata node; read this first
leadership  runs the root leader's workers for one term at a time
service     handles the `root.*` RPC methods
replica     this node's replica of the root group: proposals, reads, the applied map
audit       records administrative commands in the audit log
bootstrap   creates a cluster and starts the groups of its first node
gateways    gateway heartbeats and service addresses
members     reconciles this node's Raft groups with the cluster map
upgrade     raises the cluster's feature level
snapshots   takes, schedules and deletes snapshots
quotas      divides quota limits among shards and monitors soft limits
shard_growth adds metadata shards
all_shards  calls all shards concurrently
paths       converts between paths and inode numbers
workers     the reported status of a background worker
ports       the interfaces that this package needs from the Raft host
keys/       wrapped secrets and certificate admission
commands/   administrative commands and queries
health/     failure detection and `cfs status`
jobs/       the framework for long-running operations
placement/  placement, repair and movement of fragments
segments/   garbage collection, compaction and rewriting of segments
backups/    keys, snapshots, schedules and status of full backups
tier/       tiering of cold segments to an S3 bucket
checks/     consistency checks: scrub and fsck
reports/    index queries, cost, the capacity forecast and the alert webhook
rollout/    canary upgrades
sites/      replication to a secondary site, failover and failback
"""
