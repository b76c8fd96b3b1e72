"""The NFSv3 gateway (RFC 1813), on `cfs.net.oncrpc` and `Files`. See docs/design/nfs.md.

service      assembles the programs, listens, and follows the export table
handles      the signed file handle
exports      decides what a client may reach, and as which user
groups       completes the group lists that AUTH_SYS truncates
encoding     attributes, weak cache consistency data and status codes
program      the table of NFS procedures, with error mapping and metering
attributes   GETATTR, SETATTR, ACCESS, READLINK, FSSTAT, FSINFO, PATHCONF
contents     READ, WRITE, COMMIT
names        LOOKUP, and the procedures that change directories
listing      READDIR, READDIRPLUS
acls         the NFSACL side protocol
mount        the MOUNT protocol
nlm          the lock manager (NLM) and status monitor (NSM) protocols
owners       the stored names of lock owners
blocked      lock requests that wait
shares       the share reservations of Windows clients
"""
