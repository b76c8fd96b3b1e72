"""The file system client. Gateways, Python programs and tests all use it through `Files`.

files           `Files`: declares all operations and forwards them to the modules below
names           lookup, getattr, create, link, unlink and rename
labeling        sends a create together with the extended attribute that would follow it
publishing      sends a rename together with the file's data and the release of its lease
directories     directory listings
listing         the entry type that `readdir` returns
attributes      setattr, extended attributes and statfs
description     attributes of many files at once, for S3 object listings
sorted_names    a large directory in the order of S3 keys
contents        opening, writing, syncing and closing files
whole_files     stores a new file with one operation
early_upload    uploads the data of such a file while it arrives
buffer_pool     the reused memory of these uploads, and of long reads
reader          reading files, and readahead
range_reader    reads a long range past the chunk cache
loans           lends the extents of open files to the native engine
bursts          lets the native engine append to a file's fsync journal
journal_links   the connections on which the engine sends journal records
intake          lets the native engine acknowledge consecutive large writes
ranges          fallocate, lseek and copy_file_range
locking         flock and byte-range locks
host_locks      the locks that a gateway takes for its clients
retention       retention, legal holds and chattr flags
snapshots       dispatches requests for snapshots and the trash
snapshot_view   reads and caches snapshot metadata
changed_directories  finds where a tree differs from a snapshot
numbers         the encoding of inode numbers in snapshots
trash           the trash as a directory
annexes         gateway state that is hidden from other clients
notifying       the client's part in bucket notifications
bucket_settings what copies and restores do with a bucket's S3 settings
trees           starts and controls cluster jobs on whole trees
tree_copy       clones or restores a tree by reference
tree_undo       removes the work of an unfinished `tree_copy`
tree_removal    deletes everything below a directory
source_check    keeps a restore from replacing a file with unreadable data
put_back        decides what an aborted restore puts back from its undo snapshot
entry_copier    copies and removes single entries for `tree_copy`
paths           path-based operations for Python callers
handover        passes the session, open files and locks to another process
recovery_log    what a new process needs if this one is killed, in shared memory
recovery        continues the session of a killed process
handles         the table of open files and directories
databases       recognises the databases that must be reopened after a loss of data
programs        stops the programs that have lost a lock from changing files
claim           the shared or exclusive claim on the whole file system
client          assembles, starts and closes the components
traffic         counts RPCs, recalls and commits for `cfs bench`
volume_rates    holds a gateway's requests to the limits of their volume
receive_buffer  zero-copy memory for large writes
ports           the interfaces that the client needs from its process
limits          all limits, each with its reason
inodes/         the inode and directory entry cache, and prefetching
leases/         lease states, delegations, local operations and recalls
buffers/        dirty data and write-back
shards/         sessions with the metadata shards
"""
