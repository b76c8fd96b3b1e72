"""FUSE mounts: two implementations of the protocol and the code that they share.

kernel/        the default binding, which speaks the kernel's FUSE protocol directly
libfuse/       the alternative binding, through pyfuse3
attachment     mount options, readahead, unmounting and aborting a connection
bound_files    keeps bind-mounted files alive without a name
callers        the credentials behind a request, including supplementary groups
comparisons    serves the changed names of a tree to `cfs snapshot diff`
failed_writes  keeps a failed direct write from truncating the file
inode_limit    limits the number of inodes that the kernel caches
invalidate     invalidates the kernel's attribute and page caches
known_inodes   tracks the inodes and pages that the kernel has cached
loss_queries   what `cfs status` and `cfs explain` read about a mount's losses
loss_reports   answers them with paths and programs
lost_found     saves the files that the cluster has refused as local archives
mappings       finds the files that may have been changed through a mapping under a lock
mount_table    parses /proc/self/mountinfo and resolves mount point paths
control_requests  the requests that `cfs` commands send to a mount
control_service   executes those requests within their caller's view of the mount
page_reads     reads data for the page cache under a lease
page_writes    receives the kernel's dirty pages, also for a sync
read_log       remembers what was read into the page cache
unread_requests  waits for the requests that the kernel has queued
write_races    keeps a page that was read during a write from hiding it
ending         ends a mount, also on a signal
permissions    decides which requests are checked again after the kernel's check
replaced_files  repeats a call whose file was replaced after its lookup
seal           makes the directory below a mount immutable
user_table     the mount's entry in /run/mount/utab, for umount(8) and systemd
warmup         loads files into the disk cache for `cfs warmup`
orders         the former location of `ControlRequest`
working_directories  finds the working directories on a mount
"""
