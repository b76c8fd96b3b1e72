"""Gateways: thin translators between a protocol and `cfs.fs.client.Files`.

fuse/        FUSE mounts
nfs/         the NFS gateway
smb/         the SMB gateway
s3/          the S3 gateway
errnos       maps CFS errors to errno values
privileges   clears set-id bits and capabilities when a file is modified
service      the interface between a gateway process and its protocols
served_paths follows the paths of exports and shares
served_volumes  the names, roots and limits of the volumes that a gateway serves
confirmation waits until the gateways report that they apply a changed setting
failover     heartbeats and service addresses
https     TLS certificates for services that external programs connect to
metering     request counts and latencies
read_only    the rules of read-only mounts and exports
squashing    maps root, or all users, to `nobody`
subtree      confines a mount or export to a directory
supervisor   notifications to systemd: readiness, and the successor of a mount daemon
unstored     reports a client's uncommitted changes to `cfs` commands
unstored_query  asks for that report
upload_meter    tells a slow upload from a stalled one
"""
