"""Gateways: thin translators between a protocol and `cfs.fs.client.Files`.

kernel/        a mount through the kernel's own protocol
libfuse/       a mount through libfuse, by pyfuse3
known_inodes   what the kernel below knows, for both
attachment     options of a mount, its device, its end, for both
mount_table    the kernel's table of mounts, and paths as it has them
user_table     what umount(8) is told of a mount
supervisor     notifications to systemd: readiness, and the successor of a mount's daemon
seal           makes the directory below a mount immutable
unstored       what a client has not stored yet, told to commands
orders         what cfs commands ask of a mount, for both
callers        who a request comes from, with supplementary groups
permissions    which requests are checked again after the kernel, for both
errnos         what a kernel is told of an error, for both
invalidate     makes the kernel drop what it caches
"""
