"""Speaking with shards.

router      finds the node that leads a group, and retries what may be retried
session     leases' terms: opening, renewing, reasserting, giving back; the trust deadline
shard_session  what is known of the session in one shard
lane        numbers the mutations of one shard, batches them, repeats them until answered
dependencies  which queued operations fail with one that was refused
shapes      whether an answer is one to the operation that was sent
"""
