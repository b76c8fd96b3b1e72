"""RPC message types, grouped by service.

    cluster       the cluster map: nodes, shards, placement groups, erasure profile
    meta          namespace operations, attributes, extents, leases (client -> shard leader)
    layout        batched extent lookups (client -> shard leader)
    attr          inode attributes, directory entries, caller credentials
    access_times  atime updates (client -> shard leader)
    entry_changes the names that changed in a shared directory (client -> shard leader)
    entry_checks  whether directory entries still exist (mount -> shard leader)
    audit         entries of the audit log (any node or administrator -> root leader)
    annex         hidden subdirectories for gateway state
    tier          tiering to an S3 bucket
    reports       the file index, cost, the forecast and the webhook
    gateways      gateway heartbeats, service addresses and NFS exports
    smb           SMB shares and users
    smb_domain    membership of an Active Directory domain
    links         the transport of each connection (administrator -> any node)
    backup        full backups and restores
    protection    file attributes (chattr), retention and legal hold
    journal       records of small fsyncs (client -> shard replicas)
    session       sessions and lease recalls (client <-> shard leader)
    store         fragments and the dedupe index (any process -> storage node)
    root          sessions, enrolment, heartbeats, the map (any process -> root leader)
    admin         administrative commands and their replies (administrator -> root leader)
    workers       the status of background workers (any node or gateway -> root leader)
    rollout       canary upgrades (upgrade agent -> root leader)
    snapshots     listing and taking snapshots (root leader -> shard leader)
    sorted_names  listing a large directory in key order (S3 gateway -> shard leader)
    trash         listing and purging the trash (client -> shard leader)
    s3            access keys and buckets (gateway -> root leader)
    s3_users      S3 users, groups and named policies
    notifications  the rules and listeners of buckets (S3 gateway -> root leader)
    trees         cloning and restoring directory trees (client -> root leader)
    volumes       volumes, and the scope of a certificate
    provisioning  claims, snapshots and node certificates (Kubernetes driver -> root leader)
    claims        the names and directories of Kubernetes claims
    loads         the load and stored bytes of volumes (any node or client -> root leader)
    quota         quota reservations, limits and usage
    locking       advisory file locks
    xattr         reading extended attributes
    object_events the events of bucket notifications
    ranges        range copies and unnamed files
    lease_operations  acquiring and releasing WRITE leases; reserving inode numbers
    incarnations  the runs of a node, and the positions of its disks
    insight       diagnostics: lease holders, request statistics, state export
    drills        crashing a node on purpose (administrator -> node)
    chunks        finding chunks by id, and replacing lost ones
    disks         the drain of one disk (root leader -> storage node)
    scrub         scrub requests and findings
    refusal       the operation that stands for a forbidden one
    repack        re-encoding and compaction (root leader -> storage node)
    garbage       the search for orphaned fragments (root leader -> storage node)
    last_state    the map and access tables for a restore (metadata node -> storage node)
    moving        moving fragments between storage nodes
    site          replication and failover between sites (root leader -> root leader)
    methods       the method table: number, types, allowed callers, idempotence
    oidc            OIDC providers and their rules
    secret_holders  the secrets of a cluster, and the roles that receive them

Every message is a frozen msgspec struct encoded as a msgpack array (`admin` messages are maps). New
fields go last and have a default, so that older peers can still decode the message. Bulk data
travels as the frame's payload instead.
"""
