"""The default FUSE binding: the kernel protocol on /dev/fuse, in pure Python on trio.

opcodes       every request type and its layout
flags         the flag bits of INIT, OPEN, SETATTR and other requests
message       decodes requests and encodes replies
replies       state shared by the handlers, and the kernel's cache timeouts
attributes    handlers for attributes, extended attributes and statfs
names         handlers for lookups and namespace changes
whiteout      RENAME_WHITEOUT, for overlayfs
directories   handlers for directory listings
contents      handlers for open files
spans         handlers for locks, fallocate, lseek and copy_file_range
journals      fences a database's other files when its lock is lost
programs      wraps the dispatch table to name the program behind each change
heirs         finds the sessions that have inherited a lock
controls      the ioctl handler
file_flags    the ioctls of lsattr and chattr
operations    the dispatch table
metering      wraps the dispatch table to collect metrics
restrictions  wraps the dispatch table for subdirectory and read-only mounts
group_writes  wraps it to let a directory's group write to new entries
adapter       lets a gateway wrap the dispatch table of its private mount
overlay       lets it replace modes and extended attributes there
prefetch      fills the page cache around random reads
notify        sends cache notifications to the kernel
signals       detects callers that are being killed or wait for a lock
entries       timeouts and expiry of the kernel's cached directory entries
aliases       evicts the old entry of a directory that another client moved
moved_directories  moves the entry of such a directory while it is in use
lull          holds back changes of directories, so that the kernel can move an entry
revalidation  holds path walks while a shard changes cached directory entries
session       INIT, the read loop, blocked requests and interrupts
relay         carries unanswered requests across a handover
shifts        shares /dev/fuse with the native engine, which answers reads
syncing       lets the native engine serve bursts of small writes and fsyncs
streaming     lets the native engine receive runs of large writes
mountpoint    mounts with mount(2) or fusermount3, and unmounts
handover      passes a live mount to another process
keeper        the process that holds the connection, and restarts a dead daemon
standby       a copy of the keeper's descriptors, held in another container
revival       the daemon's link to its keeper, and its recovery of a dead daemon's mount
mount         serves `Files` at a mount point
"""
