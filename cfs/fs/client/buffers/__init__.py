"""Dirty data and its write-back to the cluster.

file       a file's size, cached layout and dirty data
dirty      the interval map of one file's dirty data
ownership  all `File` objects and their WRITE leases
legacy_own_changes  below level 12, infers which changes of a file were the client's own
writeback  flushes dirty data on a timer, under pressure, on recall and on fsync
ordering   stores dirty data ahead of removals, renames and unlocks
stream     uploads a large file while it is being written
journal    one round trip per fsync for frequently synced files
unlinked   dirty data of files that have lost their last link
losses     enters lost changes into the ledger, and sums them up
salvage    collects lost files, which a mount saves on its local disk
buffer     the limit on dirty data across all files
space      checks the cluster's free space before data is buffered
volume_space  checks the limit of stored bytes of a volume before data is buffered
quotas     reserves quota before data is buffered
split_append  delays a recall between the parts of one append
fifo_lock  a compact FIFO lock
"""
