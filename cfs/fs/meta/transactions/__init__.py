"""Transactions for operations that span shards.

plan         splits an operation into steps per shard
coordinator  runs two-phase commit on the coordinating shard's leader
participant  a shard leader's side of two-phase commit
leaders      calls the leader of any group
"""
