"""Runs the features of the control plane, and imports none of them.

feature      what a feature declares; read this first
runtime      the services that features build on, and the loop that runs them
leadership   runs the leader's workers, one term and one site role at a time
dispatcher   checks the rules of an administrative command, and calls its handler
tables       small replicated tables, such as the S3 keys
jobs/        long-running operations that survive a change of leader
problems     the type of the problems in `cfs status`
replica      this node's replica of the root group: proposals, reads, the applied map
mirrored_replica  the commands that wait for the disks of the metadata mirror
vault        wraps and unwraps secrets with the master key
all_shards   calls all shards concurrently
object_feed  subscribes trees to object events, and reads these from all shards
paths        converts between paths and inode numbers
sweep        finds segments that no shard references
session_skip  skips the session numbers that a lost history may have issued
ports        the interfaces that the control plane needs from the Raft host
"""
