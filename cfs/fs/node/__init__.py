"""Assembles, configures, starts and stops the processes of a cluster.

Assembly
    ports          the interface to the real or simulated machine
    process        the parts common to all processes
    meta_node      a metadata node
    shard_process  a further process of a metadata node
    meta_mirror    decides when and where a metadata node mirrors its log and state
    mirrored_files reads the small files for the mirror, without their damage
    key_check      checks a metadata node's master key at its start
    roll_call      lets a metadata node learn that it was removed, copied or reverted
    storage_node   a storage node
    client_node    a client, and `open_files` for Python programs
    gateway_node   a gateway process
    s3_service     the S3 service of a gateway or a mount
    s3_process     a further S3 process of a gateway
    nfs_service    the NFS service of a gateway
    smb_service    the SMB service of a gateway
    links          the RDMA setting, and the transport that each connection uses
    capabilities   drops the capabilities that a gateway does not need
    unapplied      finds the configuration keys that have no effect
    site_link      the connection to the peer site
    cache_settings the directory and size of a client's disk cache
    volume_keys    fetches a client's encryption keys
    time_note      stores the last known time of a metadata node
    s3_health      answers MinIO's health checks for an S3 gateway
    s3_identity    looks up local users and groups for S3
    audited_methods  audits operators' RPCs other than `root.admin`
    metrics        serves /metrics and /health

Configuration
    readdress      applies changed addresses to a directory
    configuration  parses and writes cfs.toml
    discovery      finds the identity directory that a command or program should use
    quantity       parses sizes, rates, durations and addresses
    saved_text     decodes text files that users have saved
    address        chooses a node's listen address
    logs           log format and destination
    malloc         memory allocator tuning
    version        the package version
    release        names and verifies the files of a release
    self_test      tests the native libraries at startup

Process control
    processes      pid files; starting and stopping processes
    last_session   remembers a mount's session across a restart of its machine
    children       runs the further processes of a node or gateway
    s3_supervisor  deals a gateway's connections out to its S3 processes
    shard_supervisor  runs the shard processes of a metadata node
    crash          freezes and restarts a node for a drill
    control_groups finds the systemd unit of a process
    daemons        finds the daemons of a mount point
    stopping       delays a node's shutdown until local mounts have flushed
"""
