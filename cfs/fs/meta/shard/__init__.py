"""One shard as its leader serves it.

led           leases around a replicated state machine
mutation      a client's numbered operations, stage by stage
readers       what a client that may only read may ask for
layouts       where the bytes of files are
xattrs        reads of extended attributes
past          reads of what a snapshot shows
access_times  when files were read, as clients tell it
quota_room    fetching more of a quota before it is wanted
full_disk     which operations are refused while the metadata disks are full
packer        small files into deduplicated segments
reaper        inodes without a name
trash         what was removed lately
freezer       holding the shard still for a snapshot
changeover    readers of a following site wait while it goes to the next moment
"""
