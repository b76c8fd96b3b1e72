"""Windows permissions, and the POSIX permissions that mounts, NFS and S3 enforce in their place.

descriptors  the format of a security descriptor
trustees     maps security identifiers to uids and gids
translation  derives each kind of permissions from the other
overlay      stores descriptors for Samba, through the gateway's mount
"""
