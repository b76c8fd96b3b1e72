"""The lease protocol, as state machines for each inode; see `docs/design/leases.md`.

client   what a client may do with an inode, and which replies it may cache
leader   which sessions a shard's leader may grant a lease, and must recall first
fate     whether a client stores or discards a file's uncommitted data, or must wait

Each event is a method that changes the state and returns what the caller must do. Messages, timers
and caches are left to `cfs.fs.client.leases` and `cfs.fs.meta.leases`, and so is the trust in a
session as a whole. `tests/model/lease_world.py` explores the first two together, and
`tests/model/fate_world.py` adds the third.
"""
