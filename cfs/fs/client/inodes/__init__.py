"""The client's cache of inodes and directory entries, and prefetching into it.

inode               the in-memory inode and the inode table
owner_locks         one owner's locks on a file
name                the cached directory entry
cache               caches attributes and directory entries under leases
file_names          keeps the names of leased files when their directory's lease ends
kept_layouts        keeps prefetched layouts until their files are opened
intents             predicts what else a lookup should fetch
busy_directories    declines leases that would be recalled before their first use
contended           reads a directory that others keep changing once for a request, without a lease
xattr_names         caches xattr names, for many inodes per request
access_times        batches atime updates
directory_reader    loads whole directories into the cache
walks               detects sequential directory traversals
siblings            prefetches the files likely to be read next
directory_prefetch  prefetches the directories likely to be listed next
"""
