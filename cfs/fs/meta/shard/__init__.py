"""The metadata shard leader: serves one shard's reads and mutations and runs its workers.

leader         lease handling around the replicated state machine
mutation       executes a client's numbered operations
exclusion      takes the latches of a change, and recalls the leases in its way
readers        restricts read-only clients and secondary sites
confinement    confines requests to the caller's volume
confined_operations  does the same for mutations
tentative      withdraws the optional operations of a request that would have to wait
lookups        looks up and lists directory entries
reader_flushes  has a delegation flushed for a reader, instead of recalled
layouts        reads file extents
xattrs         reads extended attributes
snapshot_view  reads from snapshots
changes        feeds the file index
backups        reads and loads the records of full backups
access_times   stores the access times that clients report
quota_share    requests more quota before an operation needs it
spreader       chooses the new directories that go to other shards
full_disk      refuses operations while the metadata disks are full
packer         moves small files into deduplicated segments
reaper         reclaims unlinked inodes
announcer      raises the object events of complete files, and walks subscribed trees
session_sweep  finds session records to expire or delete
certificates   lists the certificates that clients have shown
sorted_names   serves and builds the name indexes of large directories
trash          lists, indexes, purges and expires the trash
buffered       makes clients commit a volume's buffered changes
freezer        pauses mutations for a snapshot or recovery point
read_barrier   blocks reads while a secondary site switches recovery points
"""
