"""Gateways: thin translators between a protocol and `cfs.fs.client.Files`.

fuse/        FUSE mounts
s3/          the S3 gateway
errnos       maps CFS errors to errno values
privileges   clears set-id bits and capabilities when a file is modified
https     TLS certificates for services that external programs connect to
supervisor   notifications to systemd: readiness, and the successor of a mount daemon
unstored     reports a client's uncommitted changes to `cfs` commands
"""
