"""A metadata shard: a pure, deterministic state machine over an ordered key-value store.

shard              applies a Raft entry by dispatching its commands
commands           log commands and their encoding
operations         the table of client operations
results            command results and their encoding
read               lookups, attributes, listings, layouts, and scans for workers
queries            read-only queries between metadata nodes
check              paged fsck queries
repair             fsck repairs
index_check        fsck of the trash index and the name indexes
conflict           the inodes, entries and shards that an operation touches
keys               the key layout
records            the record formats
draft              the atomic change set of one operation
quota              quota accounting and enforcement
quota_commands     the quota commands
usage_changes      the quota usage changes of one batch
limiting           applies quota caps, reservations and tree marks
credit             the excess over a quota that a returning client may store
needs              predicts the quota that a batch lacks
estimates          quota estimates for each operation type
totals             quota usage queries and recounts
volumes            keeps inodes and extents within their volume
visibility         the inodes that exist for a caller of one volume
reservations       the inode numbers that each session has reserved
key_floors         the oldest key that each volume accepts
work               bounds the work of one log entry for volumes
class_commands     the storage class commands
classes            the storage classes of inodes
misplaced          finds data outside the storage class of its files
snapshot_commands  the snapshot and trash commands
trash              retention of deleted inodes
trash_index        trash entries by former directory and name
link_notes         trash records for removed hard links
versions           old record versions kept for snapshots
history            a read-only view of a snapshot
sessions           exactly-once operations and their stored replies
last_writer        the session that has last changed a file's data
namespace          create, unlink, rmdir, link, unnamed files
renaming           rename within the shard
whole_files        stores a complete file in one operation
annexes            hidden subdirectories for gateway state
entries            directory entry storage
name_index         the entries of a large directory in the order of S3 keys
index_commands     the commands that build the name and trash indexes
links              link and entry counts
access             permission checks
protection         immutable, append-only and locked inodes
acl                POSIX ACLs
change             attribute updates shared by shards and clients
attributes         chmod, chown, truncate, utimes
xattrs             extended attributes
files              committing extents and truncating
pages              extent pages and their reverse references
extents            operations on extent lists
leases             WRITE leases
lost_delegations   the changes of an inode that conflict with a returning client's queue
journal            validation and replay of fsync journals
queue_journal      the same for the journals of delegated directories
packing            moves inline chunks into segments
live               finds the referenced chunks of segments
referenced         lists the referenced segments as bitmaps
chunk_search       finds chunks by the files that use them
relocation         moves chunk references between segments
reencryption       replaces chunks encrypted with old volume keys
collection         condemned and deleted segments
orphans            incremental reclamation of unlinked inodes
trimming           incremental cleanup after truncating a large file
transactions       two-phase commit across shards
steps              transaction steps: check, hold, apply, release
intents            stored transaction state
secondary          a shard at a secondary site
secondary_commands the site replication commands
seeding            initialises a shard that is added to a running cluster
seed_commands      the commands for that
spreading          rules for placing new directories in other shards
loading            restores the records of a full backup
snapshot_records   reads a local snapshot, or its differences from another
changed_inodes     finds what has changed since a snapshot
local_snapshots    snapshots of one site, beneath the replicated records
name_filter        a Bloom filter of file names
locks              transaction locks and pins
receipts           exactly-once requests across gateways
file_locks         flock and POSIX byte-range locks
copying            range copies by reference
watching           subscribes trees to object events, and follows the operations in them
watch_commands     the commands and transaction steps for that
places             the paths of inodes in subscribed trees
tree_walks         passes a directory's places on to its entries
announcing         decides which events a file raises, and when
outbox             the backlogs of object events
place_check        fsck of the places
event_queries      reads those backlogs

The error messages of client operations are part of the stored format; see `sessions`.
"""
