"""The client: one VFS, `Files`, that every gateway, the Python interface and the tests speak to.

files       the VFS: has the parts below, and offers their operations
names       the operations on names, and attributes as they are seen
directories listing them; `listing`: an entry
attributes  changing attributes; extended ones; figures of the file system
contents    opening, writing, closing files
reader      reading them
ranges      allocating, punching, seeking, copying
locking     flock and byte-range locks
retention   retention, legal holds and the attributes of chattr
snapshots   names, attributes and listings of snapshots (`past`) and of the trash (`trash`)
annexes     the state of gateways, hidden from every other client
trees       jobs of the cluster on whole trees
paths       path helpers for Python
handover    giving the session, open files and locks to another process
handles     what is open, by the numbers that gateways know
numbers     inode numbers of snapshots

client      what these stand on, held together: start, close
inodes/     what is known of inodes, and how it is learnt
leases/     under which promises; changing things here first; recalls
buffers/    written bytes, from the buffer to the cluster
shards/     speaking with shards
landing     memory that large writes land in and stay in
ports       what a client asks of its process: pool, map, uploader, fetcher, kernel
limits      every bound of this package and its reason

claim       the claim of every client on the whole file system, shared or exclusive
description attributes of many files, for listings of objects
link_notes  how the trash keeps a removed name of a file that has other names
tree_copy   making one tree what another is or was, by reference
whole_entries  entries with all that belongs to them: looked up, made alike, removed
"""
