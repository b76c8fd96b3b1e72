"""The applied state of every Raft group.

state           LMDB behind an in-memory overlay
overlay         in-memory changes on top of a sorted store
resident        keeps the root group's records in memory
flushed         a view of the flushed records, for a thread that loads pages
flush_delay     postpones flushes while a large directory is changing
group_record    a group's header record in LMDB, key layout and record hashes
transaction     one command's changes, applied atomically
snapshot        streams a group's state to another replica
exporter        streams a group's state to a backup or a secondary site
recovery_point  reads a group's records as of a mark, for a secondary site
tracker         tracks the keys that changed between marks
change_log      the keys that the file index has yet to read
key_set         compressed runs of keys
"""
