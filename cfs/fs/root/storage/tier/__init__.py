"""The root leader's part in tiering: it decides, and no file data passes through it.

service   declares this package, and runs its workers while a tier exists
commands  `cfs tier add`, `set`, `pin`, `unpin` and `status`
problems  the tier's lines in `cfs status`
jobs      `cfs tier evict`, `recall` and `remove`
policy    evicts cold segments, and recalls hot and pinned ones
pins      keeps each pin attached to its directory
audit     compares the bucket with the cluster, and deletes the objects of collected segments
moves     evicts and recalls batches of segments
trees     finds the segments of directory trees
nodes     calls the storage nodes and merges their listings
settings  the stored configuration
kinds     the kinds of this package's problems in `cfs status`
"""
