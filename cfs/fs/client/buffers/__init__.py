"""Written bytes, from the buffer to the cluster.

file        the state of a file's bytes: size, layout, dirty bytes; reading them
dirty       the written but not committed bytes of one file
ownership   all these states, and the WRITE leases under them
writeback   brings dirty bytes to the cluster: timer, pressure, recall, fsync
stream      a large file on its way while it is being written
journal     a file that is synced again and again: one round trip each time
unlinked    dirty data of files that have lost their last name
buffer      the bytes that all files together may hold dirty
space       whether the cluster still has room for what is about to be buffered
quotas      what may be accepted under quotas: room charged before bytes are buffered
turn        one task at a time with a file
"""
