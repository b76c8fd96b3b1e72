"""Windows permissions, and the POSIX permissions that mounts, NFS and S3 enforce in their place.

descriptors      the format of a security descriptor
trustees         maps security identifiers to uids and gids
translation      derives POSIX permissions from Windows permissions
posix_view       shows POSIX permissions as Windows permissions
inheritance      decides which POSIX permissions an inode has from its directory
former_defaults  the stored record of a directory's earlier default ACLs
overlay          stores descriptors for Samba, through the gateway's mount
"""
