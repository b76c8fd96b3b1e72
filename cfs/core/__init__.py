"""Pure state machines and data formats, with no I/O, clock or randomness.

api              RPC messages and the method table; start here
address_leases   decides which gateway serves each service address
lock_hosts       identifies the NFS clients that hold file locks
ids              identifier types and their bit layouts
errors           the exception hierarchy
labels           the rule for names that only people read
object_names     how files appear as S3 objects
levels           feature levels, which let two releases run in one cluster
recoveries       what each recovery does with each kind of stored state
times            units of time, and the rule for stored times that lie in the future
formats          format versions; distinguishing newer data from corrupt data
releases         validation of release versions and locations
session_numbers  generation of unique session ids
kv               the ordered key-value interface
machine          the interface between a replicated log and a state machine
raft             Raft consensus: events in, effects out
leases           the lease protocol of clients and shard leaders
ledger           decides which calls report a client's lost changes and locks
meta             the state machine of a metadata shard
root             the state machine of the root group: cluster map, tokens, garbage collection
mirror           decides when copies of a metadata mirror are made, deleted and restored
place            placement of fragments and metadata replicas
data             chunking, digests, compression and encryption
code             erasure coding
segment          the segment container and the fragment record
"""
