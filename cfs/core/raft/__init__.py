"""Raft without I/O: a replica consumes events and returns effects for its host.

    message     events, effects, messages: the contract with the host, and the bytes on the wire
    settings    timing and bounds
    machine     the replica: takes events, decides its role, gives effects in order
    view        the read-only state that a host may inspect
    replica     state shared by all roles: term, vote, log, durable, commit and applied indexes
    follower    answering the leader
    election    timers, votes, campaigns
    leadership  one term of leading: replicating, committing, leases, handing over
    progress    a leader's replication state for one peer
    spares      the followers that a leader feeds in batches
    reads       linearizable reads
    membership  configurations in the log, joint consensus
    quorum      majorities, plain and joint
    log         the entries in memory

Read `message`, then `machine`. The paper: Ongaro, "Consensus: Bridging Theory and Practice" (2014).
"""
