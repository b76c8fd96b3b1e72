"""The SMB gateway: Samba on a private FUSE mount, configured and supervised by CFS.

service            follows the cluster's shares and users, and keeps Samba running
samba              starts, reloads and stops one Samba instance, and disconnects its clients
configuration      generates Samba's configuration and account files
links              keeps symbolic links from leading to the gateway's own files
watchdog           a small parent process that kills Samba when the gateway exits
previous_versions  names snapshots the way that Windows asks for them
passwords          the NT hash of a password
"""
