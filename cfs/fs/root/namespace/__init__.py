"""The features of the namespace: snapshots, quotas, clones and shards.

features           declares this package to the runtime
snapshots          takes, schedules and deletes snapshots
schedule_binding   keeps each snapshot schedule attached to its directory
snapshot_commands  the commands for snapshots and the trash
quotas             divides quota limits among shards and monitors soft limits
allowances         the rules by which a recovery may exceed its volume's quota
quota_job          the job that enables or removes a quota
quota_commands     the commands for quotas
volumes            the commands that create, change and list volumes
volume_loads       adds up the load and the stored bytes of each volume
volume_removal     the job that removes a volume
volume_watch       watches how full the volumes are
tree_jobs          the jobs that clone and restore directory trees
tree_admission     confines those jobs to their caller's volume
former_classes     gives a restored directory the storage class of its original
undo_snapshots     keeps what a snapshot restore replaces
shard_growth       the job that adds metadata shards
shard_commands     the commands that list and add shards
kinds              the kinds of this package's problems in `cfs status`
"""
