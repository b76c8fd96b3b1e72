"""The client's communication with the metadata shards.

queue_log      keeps queued operations in the recovery log
router         finds the leader of a Raft group and retries transient failures
session        opens, renews and reasserts sessions; tracks lease validity
shard_session  the session state for one shard
lane           sequences, batches and retries the mutations for one shard
leader_clock   translates the deadline of a gateway's changes into the leader's clock
lock_sets      counts the queued operations by the locks under which they were made
backlog        limits unsent work to a few seconds of the link's throughput
dependencies   decides which queued operations fail with a refused one
shapes         validates that a result matches its operation
"""
