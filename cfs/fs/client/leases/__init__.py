"""Client leases on inodes, and the operations they allow locally; read module `states` first.

states            drives the inodes' lease state machines; the lock ordering
replies           keeps replies that raced with a lease loss out of the cache
drops             gives up READ leases and pins with the renewals
recall            handles lease recalls from a shard leader
reader_flushes    commits a delegated directory's operations for a reader, and keeps the delegation
idle_leases       releases finished files before other clients have to recall them
idle_writes       suspends or downgrades the WRITE leases that are no longer used
turns             puts off a recall while a shared inode is in use
kept_entries      keeps a shared directory's entries from one turn to the next
backoff           delays requesting a recalled lease again
delegation        directories and other inodes that only this client may change
entry_leases      acquires leases on directory entries in batches
directory_leases  takes the leases of all files in a directory that is changed in any order
tree_leases       takes back the idle leases of a tree that is being removed
predictor         predicts which entries a traversal visits next
local_changes     applies operations locally under delegations
spread_check      selects the mkdirs that the shard leader may spread
queue             sends locally applied operations to the shards, in order
queue_journal     makes queued operations durable at fsync, without a commit
in_flight         hides cached state that in-flight mutations may have changed
lock_table        application locks, and local locking
locked_changes    fails the queued operations whose released lock has passed to another client
locked_pages      keeps the changes of shared mappings ahead of an unlock
"""
