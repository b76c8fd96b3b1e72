"""The write-ahead log that all Raft groups of a node share.

wal_format  the on-disk format; distinguishes a torn tail from corruption
wal         group commit, replay and space reclamation
wal_live    tracks the records that each group still needs
wal_replay  rebuilds each group's log from the records
wal_check   verifies the log on disk, for scrub
tail        the interface through which the native engine appends journal records
granted     decodes and checks those records
backlog     entries retained on disk for lagging replicas
log_writer  fills one batch while the previous one syncs
log_thread  the thread that appends and syncs
lone_writer decides when the event loop waits for that thread
log_owner   ties the log and the state to their node
disk_space  tracks full disks, to move leadership and refuse writes
"""
