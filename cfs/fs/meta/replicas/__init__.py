"""The Raft groups of a node.

host        runs all replicas: the loop
group       one replica of one group, as services see it
applier     applies what is committed, or takes over what the leader made of it
waiters     who waits for a proposal or a read
ticks       the time, as the replicas hear it
peers       messages to the other metadata nodes
transfer    snapshots between hosts
catch_up    the log that follows a snapshot, however long the snapshot takes
reconcile   what log and state say together after a crash
lost_tails  what is said of logs that lost their tails
rebuild     taking a replica from its peers anew
examiner    what scrub asks of replicas
"""
