"""Metadata backup, restore and quorum recovery, and the restore of full backups.

format      the layout of a backup; reading and verifying it
writer      takes a backup of a running cluster
restore     creates a metadata node from a backup
newer_map   updates a backup's data placement from a storage node's cluster map
newer_state updates its access tables, or leaves a review of them
first_start asks the storage nodes for both, before a restored node serves
quorum      makes a surviving metadata node the only voter
mirror_choice chooses the copy of a mirror to restore, and says what it may lack
mirror_salvage pieces a damaged copy of a mirror together
mirror_redo executes the log of a copy again, if its node has read stale records
mirror_restore recreates a metadata node from its mirror on the data disks
port        the interfaces of backup stores and progress displays
directory   a backup store in a local directory

Full backups (`cfs.fs.backup`):

connection     connects a `cfs backup` command to its cluster
full_restore   restores the file system into an empty cluster
chunk_repair   fetches lost chunks back from a backup or the other site
path_restore   restores one file or tree into a running cluster
protection     restores the classes, quotas, schedules and pins of directories
volume_restore restores a tree as a new volume
"""
