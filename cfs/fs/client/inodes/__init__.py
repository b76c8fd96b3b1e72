"""What is known of inodes, and how this client comes to know it before it is asked.

inode       all that is known of one inode, and the table of all inodes
name        an entry of a directory
cache       learning attributes and directory entries, valid under a lease only
xattr_names which extended attributes inodes have, for many at once
access_times  when inodes were read here
directory_reader  every entry of a directory, for the cache
walks       whoever goes through a directory: how far they are, what to have ready
siblings    files likely to be read next, asked for many at once
listing_ahead  directories likely to be listed next
"""
