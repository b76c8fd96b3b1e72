"""The client's cache of inodes and directory entries, and prefetching into it.

inode               the in-memory inode and the inode table
name                the cached directory entry
cache               caches attributes and directory entries under leases
xattr_names         caches xattr names, for many inodes per request
access_times        batches atime updates
directory_reader    loads whole directories into the cache
walks               detects sequential directory traversals
siblings            prefetches the files likely to be read next
directory_prefetch  prefetches the directories likely to be listed next
"""
