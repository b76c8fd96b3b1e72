"""The Raft groups of a node.

host        runs all replicas in one loop
group       one replica of one group: the interface for services
applier     applies committed entries, or adopts the leader's outcome
waiters     tasks that wait for a proposal or a read
ticks       sends clock ticks to the replicas
peers       sends Raft messages to the other metadata nodes
transfer    sends and installs snapshots
catch_up    retains and sends the log that follows a snapshot
reconcile   reconciles log and state after a crash
lost_tails  warns about replicas with a torn log
rebuild     rebuilds a replica from its peers
examiner    serves scrub's replica checks
"""
