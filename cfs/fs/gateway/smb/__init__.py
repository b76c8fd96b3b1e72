"""The SMB gateway: Samba on a private FUSE mount, configured and supervised by CFS.

service            follows the cluster's shares and users, and keeps Samba running
samba              starts, reloads and stops one Samba instance, and disconnects its clients
configuration      generates Samba's configuration and account files
forwarder          passes connections on to the gateway that runs Samba
mount              adapts the private mount to Samba, with the next seven modules
entrances          leads Samba to the volumes, and keeps them apart
limiting           applies the volumes' operation limits
durability         commits each change before Samba acknowledges it
fence              holds Samba back while the gateway's lease is in doubt
set_ids            clears the set-id bits of the files that administrators modify
names              translates the characters that Windows forbids
forks              converts the resource forks of earlier releases
dos_attributes     lets a create include the DOS attributes that Samba will set
links              keeps symbolic links from leading to the gateway's own files
permissions        keeps Windows permissions, and derives POSIX permissions from them
domain             membership of an Active Directory domain
watchdog           a small parent process that kills Samba when the gateway exits
previous_versions  names snapshots the way that Windows asks for them
passwords          the NT hash of a password
"""
