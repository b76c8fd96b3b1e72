"""The cluster-control Raft group: the replicated cluster-wide state.

records            the keys and versioned record formats
command            the base class of commands
notes              commands that record findings and events
commands           all commands and their encoding
machine            the deterministic state machine
nodes              nodes, placement and session ids
settings           the cluster settings, each declared once
rates              default rate limits, which grow with the cluster
shards             the addition of metadata shards
processes          the number of processes of a metadata node
rounds             garbage collection rounds
moves              replacement of placement group members
splits             splitting of placement groups
volumes            the records of volumes
volume_keys        rotation and retirement of their keys
volume_removal     their removal
volume_copies      volumes from the other site or from a backup
class_commands     the storage class commands
classes            storage classes and disk labels
incarnations       the last known process and disk marks of each node
jobs               background job records
rollback           continues from an older state after a restore or a revert
restore_hold       the hold on deletions after a metadata restore
restore_review     the review of the credentials that a restore brought back
events             the cluster's event log
event_texts        the wording of events
audit              the audit log
findings           scrub and fsck findings
snapshot_commands  the snapshot and trash commands
snapshots          snapshots, schedules and trash retention
sites              this site's role and recovery point
replication        pausing and throttling of site replication
quotas             quota limits and their division among shards
smb_lease          chooses the gateway for SMB-only shares; leader state, not replicated
map                builds the cluster map from the records
"""
