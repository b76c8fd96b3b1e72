"""Concurrency control on a metadata shard leader: leases, file locks and latches.

leases         the table of sessions and their READ leases and OPEN pins
recalls        recalls leases from clients
turns          shares out contended inodes in bounded turns
entry_history  the names that changed in shared directories, from one turn to the next
revocations    takes leases and locks from clients that do not answer
early_losses   the leases that were revoked before an upgrade was finished
latch          in-process locks on directory entries and inodes
lock_queue     wait queues for file locks
lock_closes    asks the holders of locks to finish their closes
lock_graph     detects file lock deadlocks across shards
contention     counts how often inodes change hands, and lists the requests that wait
holders        lists an inode's leases, locks and waiters for `cfs explain`
silent_sessions  parks, lists and ends the sessions of silent clients
kept_space     measures the space and quota that parked sessions keep
client_losses  the lost changes and locks that clients report, for `cfs status`
"""
