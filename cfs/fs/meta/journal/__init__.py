"""The server side of fsync journals, which make small writes durable in one round trip.

records   the records that one replica keeps, in memory and in the write-ahead log
replayer  replays records into the Raft log before anything could end their journals
service   the RPC methods: store a record, collect records, finish a replica's recovery
link_server  lets the native engine store records, within the grants of `service`

While a client holds WRITE on a file, no other operation can be ordered against its bytes. So the
client (`cfs.fs.client.buffers.journal`) sends them directly to the shard's replicas and commits
them later. The argument that nothing is lost does not depend on clocks:

1. A record is durable when the leader and a majority of its voters have synced it in one term.
2. So a leader has all durable records of its term. It replays them before a lease or a session
   ends, a key is retired, voters change, or a recovery point is taken for a backup or another site.
3. A new leader first replays the records of a majority that is in its term: one of them has each
   durable record, and together they keep any earlier leader from finding a majority.
4. A replica that may have lost records counts for that only together with all other voters, until a
   leader has replayed everything since the loss.
5. A record applies only to the file version that it builds on (`cfs.core.meta.journal`), and its
   quota was charged when it was written, so a replay is never refused and never stale.

Points 1 to 4 also hold for *queue journals*, which carry the operations of delegated directories
(`cfs.core.meta.queue_journal`). `docs/design/journals.md` has their fifth point.
"""
