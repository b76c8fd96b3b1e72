"""The write-ahead log of all groups.

wal_format  its bytes; torn tail or damage
wal         group commit, replay, reclaim
wal_live    which records still matter to a group
wal_replay  what its records say together
wal_check   whether it is on the disk as it was written
backlog     entries retained on disk for lagging replicas
log_writer  the thread that writes it
log_owner   whose log this is
disk_room   full disks here and at peers: who leads, and which shards refuse writes
"""
