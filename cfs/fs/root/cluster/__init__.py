"""The features that keep the cluster itself: members, health, keys and upgrades.

features  declares this package to the runtime
genesis   creates the cluster at its first election
nodes     lists nodes, and changes their records
incarnations  refuses copies of nodes, and notices disks that have gone back in time
members   reconciles this node's Raft groups with the cluster map
settings  lists and changes the cluster settings
audit     records administrative commands in the audit log
rollback  notices that the root group has gone back in time
hold      reports and releases the hold after a metadata restore
clock     reports leaps of the cluster's time, and accepts one
weigher   derives the storage nodes' weights from their disks
upgrade   raises the cluster's feature level
health/   failure detection and `cfs status`
keys/     join tokens, certificates, and the rotation of keys
rollout/  canary upgrades
maintenance/  planned outages of single machines
kinds     the kinds of this package's problems in `cfs status`
event_texts  the wording of this package's events
"""
