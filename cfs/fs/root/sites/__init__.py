"""Asynchronous replication between a primary and a secondary site, each its own cluster.

replication   declares this package to the runtime
follower      the secondary's side: fetches recovery points; read this first
source        the primary's side: serves recovery points and hands over its role
state         owns the site record and its role transitions
link          the interface of the connection to the other site
volume_sync   copies the keys of volumes
checkpoints   how much each shard has staged
chunks        copies chunks from the primary
missing       tracks and retries the data that the primary could not supply
refetch       replaces lost chunks with copies from the other site or a backup
controls      pauses and throttles replication
space         frees space at a full secondary
failover      promotes the secondary site
failback      returns the primary role to the original site
merging       the steps of merging the old primary's changes
merge_plan    decides which changes can be merged
applications  recognises the files of known applications
differences   compares directory trees
copying       creates exact copies of directory entries
install       installs a group of changes atomically
set_aside     stores the changes that were not merged
conflicts     lists those changes
resolving     applies or discards those changes
s3_versions   keeps the promoted site's S3 versions when those changes are applied
volume_merge  reconciles the sites' volumes at failback
class_merge   carries the old primary's storage classes over
limit_merge   carries its quotas, volume limits and snapshot schedules over
limit_changes  decides which of those are safe
rights_merge  carries its withdrawals of NFS and SMB rights over
users_merge   merges the sites' S3 users, groups and policies
work_files    purges a failback's work files from the trash
settings      reconciles the sites' settings at failback
overruling    exchanges withdrawn rights with a site that the primary has overruled
export_limits  limits NFS exports by their effect on clients
withdrawals   narrows the access tables to what both sites allow
event_texts   the wording of this package's events
"""
