"""Stores S3 buckets, objects, versions and multipart uploads in the file system.

buckets       maps bucket names to directories
bucket_paths  resolves a bucket's path safely
settings      bucket settings, in extended attributes
keys          maps object keys to file names
routes        follows keys through directories with the user's credentials
folders       marks empty directories as objects or prefixes
areas         hidden directories for unusual keys, versions and uploads
relocation    moves files between hidden areas
legacy_areas  the directory `.s3`, which is the only area below feature level 4
migration     the worker that moves each bucket's `.s3` into annexes
tree          finds, places and removes the files of keys
metadata      object metadata, in an extended attribute
reading       reads objects and ranges
writing       stores objects atomically
unfinished    temporary names for files and directories under construction
exclusion     locks on directories, for steps that must not overlap
leftovers     entries that remain in a bucket without objects
permissions   the owner, mode and ACLs that are decided for a new file
inheritance   the owner, mode and POSIX ACL that a new file inherits
new_objects   the owner and S3 ACL that a request specifies
locks         Object Lock
versions      noncurrent versions and delete markers
uploads       multipart uploads
expiry        the worker that applies lifecycle rules
order         caches sorted directory entries between listing pages
walk          iterates over keys in order
listing       builds listing pages
"""
