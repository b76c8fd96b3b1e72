"""Full backups in a bucket or a directory (a *repository*); see docs/design/backup.md.

store       the layout of a repository, and access to its objects
directory   a local directory in place of a bucket
manifest    the object that makes a backup exist, with its keys
tree        a copy-on-write B-tree of encrypted records
packs       objects of file data, and the records that track them
cluster     the interface to the cluster that is backed up
copier      copies the file data of a batch of records into packs
writer      takes a backup
contents    reads the files of a backup
extract     copies them into a local directory
local_tree  creates local files safely, with their attributes
marks       holds on backups, and the records of deletions and of damage
reconcile   compares a repository with what it should contain
verify      reads backups and checks them
retention   selects the backups to keep
prune       deletes the others, and the objects that only they use
"""
