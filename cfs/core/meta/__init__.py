"""A metadata shard: a pure, deterministic state machine over the ordered key-value port.

shard         apply a Raft entry: dispatch to the nouns below
commands      what stands in the log; encoding
operations    the table of what clients ask for: what each does, touches, needs
results       what each command results in; encoding
read          pure reads: lookup, attributes, listings, layouts, what workers need
queries       what one meta node asks a shard's leader, answered from its state
check         what fsck asks: entries and inodes, page by page, whether files are whole
mending       what fsck puts right
conflict      what an operation would touch: leases to recall, names to latch, shards
keys          how every record is keyed
records       what every record holds, byte for byte; versions and migration
draft         the changes of one operation, all or nothing; clock, counters, references
quota         what trees, users and groups use, counted with every change; the caps
quota_commands  commands about them
ledger        what a batch changes in those counts
limiting      caps, charges, marking trees
needs         the room in quotas that operations need, seen before they are applied
estimates     of it, by kind of operation
totals        what is used, by the counters and counted afresh
keeping       commands about snapshots and the trash
trash         what lost its last name stays a while
versions      what records were before, for as long as a snapshot needs it
history       the records as a snapshot shows them
sessions      exactly-once operations and their answers
namespace     create, unlink, rmdir, link
renaming      rename within the shard
annexes       hidden subdirectories for the state of gateways
entries       the names of directories
links         counting links and entries
access        who may do what
protection    immutable, append-only and locked inodes
acl           access control lists
change        what an operation makes of attributes, here and at a client
attributes    chmod, chown, truncate, utimes
xattrs        extended attributes
files         committing extents, truncating
pages         how tiles are stored; reverse references by difference
extents       the overlay algebra
leases        WRITE leases
journal       records of small fsyncs: which count, and replaying them
packing       inline chunks into segments
live          which chunks of a segment are referred to
relocation    chunks from one segment into others
resealing     chunks of older volume keys, and what takes their place
collection    condemned and deleted segments
orphans       reclaiming in bounded steps
trimming      what truncating a long file leaves, in bounded steps
transactions  two-phase commit across shards
steps         the steps of a transaction: check, hold, apply, release
intents       what is remembered of transactions
mirror        a shard that follows the one of another site; `mirror_commands`
local_snapshots  snapshots of one site, beneath the replicated records
name_filter   many names in little room
locks         locks and pins of transactions
file_locks    flock and POSIX byte ranges
copying       a range of a file by reference; files without a name are in `namespace`
"""
