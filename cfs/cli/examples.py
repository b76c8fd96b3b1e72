"""Commented examples for every command, shown in `--help` and in the man pages.

Each example is a comment line followed by a command line. A test parses every command line.
"""

from __future__ import annotations

import inspect
import re

import typer

from cfs.cli.spellings import FORMER

_TEXT = """
# Back up to a directory on another disk
cfs admin backup /mnt/elsewhere/cfs
# Back up to S3, at up to 50 MiB/s
cfs admin backup s3://backups/cfs --max-rate 50M
# Back up all files to S3, at up to 50 MiB/s
cfs backup create s3://backups/cfs --max-rate 50M
# Back up to another disk from a daily cron job, with an alert if it stops
cfs backup create /mnt/elsewhere/files --max-age 26h
# List the backups
cfs backup list s3://backups/cfs
# List a directory in backup 12
cfs backup list s3://backups/cfs --backup 12 --path /home/ada
# Check the newest backup and the saved key, without a cluster
cfs backup verify s3://backups/cfs --master-key /media/safe/master.key
# Keep a week of daily backups and a year of monthly ones
cfs backup prune s3://backups/cfs --keep daily=7,monthly=12
# Restore a directory beside the original
cfs backup restore s3://backups/cfs --path /home/ada --to /home/ada.restored
# Bring back a volume that was removed
cfs backup restore s3://backups/cfs --path /.volumes/physics --backup 41
# Restore everything into a new, empty cluster
cfs backup restore s3://backups/cfs --master-key /media/safe/master.key
# Give up an unfinished restore, and remove its work
cfs backup restore s3://backups/cfs --abort
# Back up and prune every day
cfs backup schedule s3://backups/cfs --every 1d --keep daily=7,monthly=12
# Copy a directory out of backup 12, without a cluster
cfs backup extract s3://backups/cfs ada --backup 12 --path /home/ada --master-key master.key
# Keep backup 12, whatever the retention
cfs backup hold s3://backups/cfs --backup 12 --reason audit
# Let it expire again
cfs backup release s3://backups/cfs --backup 12
# Show the age of the last good backup
cfs backup status
# Stop backing up to a disk that was archived
cfs backup forget /mnt/elsewhere/files
# Crash the root leader, and require service again within 10 s
cfs admin drill leader --max-rto 10s
# Crash one machine for 30 s
cfs admin drill node
# Crash a whole rack for two minutes, without a prompt
cfs admin drill node zone1/rack2 --outage 2m --yes
# Restore the newest backup, and read all of its file data
cfs admin drill restore /mnt/elsewhere/cfs --master-key /media/safe/master.key --sample 0
# Fail over and back, with a client of the secondary site
cfs admin drill site --peer /root/site-b
# Check everything, including the backup and the saved key
cfs admin preflight --backup /mnt/elsewhere/cfs --master-key /media/safe/master.key
# Check a single site from cron, and fail on warnings too
cfs admin preflight --backup s3://backups/cfs --skip keys --skip replication --strict
# Sum the usage by file extension
cfs admin query "SELECT split_part(name, '.', -1), sum(used) FROM files GROUP BY 1"
# Export all setuid files
cfs admin query "SELECT path, uid FROM files WHERE mode & 2048 > 0" --csv
# Show who is filling the cluster
cfs admin top-users
# Show who is filling one directory
cfs admin top-users /cfs/scratch
# Show the largest top-level directories
cfs admin top-dirs
# Show where one user's data is
cfs admin top-dirs /cfs/projects --depth 2 --user alice
# Find large files written within a day
cfs admin find --larger 10G --newer 1d
# Find old logs below one directory
cfs admin find /cfs/projects --name '*.log' --older 90d
# Show the largest files that were not used for a year
cfs admin stale --older 1y
# Export all of one user's unused files
cfs admin stale --user alice --limit 0 --csv
# Show how far the index is behind
cfs admin index
# Rebuild the index right after a leader change, before the first query
cfs admin index --mode on
# Report at the stored prices
cfs admin cost
# Try other prices, and export the cost of each project
cfs admin cost /cfs/projects --prices offer.toml --limit 1000 --csv
# Store prices and budgets
cfs admin prices set prices.toml
# Print the stored price file
cfs admin prices show
# Stop checking budgets
cfs admin prices remove
# Extrapolate the last 30 days
cfs admin forecast
# Ignore an import that ended a week ago
cfs admin forecast --window 7d
# Send warnings and critical alerts to a chat channel
cfs admin webhook set https://chat.example/hooks/abc123
# Show the alerts that are firing
cfs admin webhook show
# Check that the receiver is reachable
cfs admin webhook test
# Stop sending alerts
cfs admin webhook remove
# Measure a mount
cfs bench /cfs
# Measure a local disk with four threads, for comparison
cfs bench /var/tmp --jobs 4
# Measure two mounts that use the same files
cfs bench /cfs/scratch --shared-with /mnt/second/scratch
# Sign in to the web console
cfs console --open
# Make a link for a colleague, valid for one shift
cfs console --name ann --role operator --valid 8h
# Serve the console to the network, with a certificate from the cluster's CA
cfs serve console --dir /var/lib/cfs/admin --listen :7480
# Show the latest administrative actions
cfs admin audit
# Check that no entry was altered or removed
cfs admin audit --verify
# Export the whole log
cfs admin audit --after 0 --csv
# Create a read-only token for a wall display
cfs admin token create wall-display
# Create a token for a script that takes snapshots
cfs admin token create nightly --role operator --valid 90d
# List tokens and console sessions
cfs admin token list
# Revoke a token
cfs admin token revoke 5f0c2a91d47be836
# Show the last 200 events
cfs admin events -n 200
# Print events as they happen
cfs admin events --follow
# List open findings and the files at risk
cfs admin findings --files
# Stop reporting data that cannot be fetched back
cfs admin findings --accept-loss
# Check without changing anything
cfs admin fsck
# Also make the repairs that are safe
cfs admin fsck --repair
# Follow job 12
cfs admin job attach 12
# Follow your own clone or restore, without admin rights
cfs admin job attach 12 --on /cfs/home/ann
# Cancel job 12
cfs admin job cancel 12
# End a snapshot restore, and remove its work
cfs admin job abort 12
# Pause job 12
cfs admin job pause 12
# Limit job 12 to 50 MiB/s
cfs admin job rate 12 50M
# Remove the limit
cfs admin job rate 12 none
# Resume job 12
cfs admin job resume 12
# Watch the running jobs
cfs admin jobs --watch
# Include finished jobs
cfs admin jobs --all
# Survive two failures; needs six failure domains
cfs admin profile set 4+2
# Print the profile as DATA+PARITY
cfs admin profile show
# Show the size and the leader of each metadata shard
cfs admin shards list
# Grow to 16 metadata shards
cfs admin shards set 16
# Show how much data would move
cfs admin rebalance --dry-run
# Rebalance in the background, at up to 100 MiB/s
cfs admin rebalance --max-rate 100M --detach
# See whether a split is due
cfs admin groups show
# Prepare for 200 storage nodes
cfs admin groups set 4096
# Restore the newest backup
cfs admin restore /mnt/elsewhere/cfs --dir /var/lib/cfs/meta --master-key /media/usb/master.key
# List the credentials that a restore has brought back
cfs admin review
# After you have withdrawn those that must not be valid
cfs admin review --done
# After a restore, once the newer files are saved
cfs admin release
# Free the data that only the last metadata backup needs
cfs admin forget-backup
# Verify and repair the entire cluster
cfs admin scrub
# Check one node without repairing it
cfs admin scrub --node b-disk --report
# Check one directory tree thoroughly
cfs admin scrub /cfs/home/ann --deep
# Fetch lost data back from the other site
cfs admin repair
# Fetch it from a full backup
cfs admin repair --from-backup s3://backups/cfs
# Show the cluster's time
cfs admin clock
# Let repairs use up to 200 MiB/s
cfs admin set repair_rate 200M
# Wait an hour before rebuilding the data of an offline node
cfs admin set grace_s 1h
# List the settings and their meanings
cfs admin settings
# Watch the load until Ctrl-C
cfs admin top --watch
# List the files that clients compete for
cfs admin top --contended
# List the clients that are asleep or offline, and what they hold
cfs admin sessions
# Check that the cluster really uses RDMA
cfs admin links
# Raise the feature level after upgrading every machine
cfs admin upgrade finish
# Roll back the upgrade that is in progress
cfs admin upgrade abort
# Show the canary and the waves, and change nothing
cfs admin upgrade start 1.4.0 --dry-run
# Upgrade from a web server, and watch the canary for an hour
cfs admin upgrade start 1.4.0 --from https://mirror.example/cfs/1.4.0 --soak 1h
# List the nodes and mounts that still run the old release
cfs admin upgrade status
# Create a writable copy
cfs clone /cfs/data /cfs/data-copy
# Create a consistent copy from a snapshot
cfs clone /cfs/data/.snapshots/nightly /cfs/data-test
# Create a cluster on its first machine
cfs cluster init --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin --host a.example --port 7001
# Create a secondary site from an invitation
cfs cluster init --dir /var/lib/cfs/meta --host x.example --port 7001 --name site-b --follow invite
# Rotate the CA while all nodes are up
cfs cluster rotate-ca
# Write the archive to /tmp
cfs debug bundle --out /tmp/cfs-debug.tar.gz
# Stop the cluster that was started from this directory
cfs down
# Stop the cluster in another state directory
cfs down --state /srv/demo
# Find out why a file is slow
cfs explain /cfs/home/ann/thesis
# Preview the merge
cfs failback --dry-run
# Merge, and switch the roles back
cfs failback
# Treat each directory in /projects as unrelated to the others
cfs failback --independent /projects
# Switch roles while both sites are up
cfs failover site-b
# Promote site-b after losing the primary; run this at site-b
cfs failover site-b --accept-loss
# Install or update the files
cfs install-system-files
# Uninstall them
cfs install-system-files --remove
# Recover the key from three shares
cfs key combine ann.share bob.share eve.share --out /var/lib/cfs/meta/master.key
# Rotate the master key; save the new one afterwards
cfs key replace-master
# On one machine: stop the old master key from opening the metadata mirror
cfs key confirm --dir /var/lib/cfs/meta --master-key /media/usb/master.key
# Use a new key for new data
cfs key rotate
# Re-encrypt one volume after a tenant's laptop was stolen
cfs key rotate --volume physics --reseal
# Also re-encrypt existing data, at up to 50 MiB/s
cfs key rotate --reseal --max-rate 50M
# Create five shares, any three of which recover the key
cfs key split --dir /var/lib/cfs/meta --keepers 5 --threshold 3 --out /root/shares
# Mount the entire file system
cfs mount /cfs
# Mount one directory, read-only
cfs mount /mnt/photos --subdir /photos --read-only
# Keep up to 500 GiB of the data that is read on a local disk
cfs mount /cfs --cache-dir /var/cache/cfs --cache-size 500G
# Load a data set into the mount's disk cache
cfs warmup /cfs/datasets/images
# Mount with options in fstab syntax
cfs mount-helper /var/lib/cfs/client /mnt/photos -o ro,noexec,subdir=/photos
# Print the commands to run on a new storage machine
cfs node add d-disk
# Enrol a storage node on this machine
cfs node add d-disk --node-dir /srv/d/node --host d.example --port 7101 --disk /srv/d/disk
# Move all data off b-disk
cfs node drain b-disk
# Cancel the drain
cfs node drain b-disk --undo
# Empty and release one disk, while b-disk serves
cfs node drain b-disk --disk /srv/cfs2
# Rebuild the data of the failed node b-disk now
cfs node out b-disk
# Remove b-disk after draining it
cfs node remove b-disk
# Preview the effect of a new failure domain
cfs node set b-disk --domain zone1/rack2/b --dry-run
# Assign a node twice the default share of data
cfs node set b-disk --weight 2
# Spread the shards of a metadata node over four cores
cfs node processes b 4
# Show how much data each node stores
cfs node usage
# Join as a server and start its services; paste the token when prompted
cfs node join --token-file - --dir /var/lib/cfs --name b --host b.example --disk /srv/cfs --start
# Join as a client only
cfs node join --token-file token.txt --dir /var/lib/cfs/client --name laptop
# Show the members and when their certificates expire
cfs node list
# Prepare the machine b for an outage of up to two hours
cfs node maintenance b --for 2h
# End its maintenance early
cfs node maintenance b --end
# Respond to the theft of a client machine
cfs node lost b-client
# Transfer a node's files to the user cfs
cfs node own --dir /var/lib/cfs/storage
# Also transfer a disk that was added later
cfs node own --dir /var/lib/cfs/storage --disk /srv/cfs2
# Readmit a storage node that was offline for months
cfs node readmit --dir /var/lib/cfs/admin --name b-disk --role storage
# Rebuild this machine's stopped metadata node
cfs node rebuild-meta --dir /var/lib/cfs/meta
# Recreate /var/lib/cfs/admin
cfs node recover-admin --dir /var/lib/cfs/meta --admin /var/lib/cfs/admin
# Show which log entries the survivor has
cfs node recover-meta --dir /var/lib/cfs/meta
# Make it the only voter
cfs node recover-meta --dir /var/lib/cfs/meta --accept-loss
# After the loss of the system disk of a machine with two data disks
cfs node restore-meta --dir /var/lib/cfs/meta --master-key master.key --disk /srv/a --disk /srv/b
# Give up a copy of the mirror that the status reports as kept
cfs node discard-mirror /srv/a/metadata-mirror/1-5f0c2a9e41d7b386.current
# On every machine, after two machines got new addresses
cfs node readdress 10.0.0.1=10.1.0.1 10.0.0.2=10.1.0.2
# On a laptop that was away while the metadata nodes were replaced
cfs node rediscover d.example
# Add the disk that is mounted at /srv/cfs2
cfs node add-disk --dir /var/lib/cfs/storage --disk /srv/cfs2
# Use the new disk that is mounted at /srv/cfs
cfs node replace-disk --dir /var/lib/cfs/storage --disk /srv/cfs
# Retire a client
cfs node revoke --name b-client
# Create a token for a server that also mounts
cfs node token --role meta,storage,client
# Create a token for a read-only client, valid for a day
cfs node token --role reader --valid-hours 24
# Create a token for a client that can reach only one volume
cfs node token --volume physics
# Create the token of a Kubernetes cluster that may use two volumes
cfs node token --role provisioner --name k8s --volume apps,scratch
# List the unused tokens
cfs node tokens
# Revoke all of them
cfs node tokens --revoke all
# Verify the usage counters
cfs quota check
# List all quotas
cfs quota list
# List the directory quotas at, above and below /cfs/home
cfs quota list /cfs/home
# Remove a directory's quota
cfs quota remove /cfs/home/ann
# Remove a user's quota
cfs quota remove --user ann
# Allow 10 GiB, but more than 8 GiB for only a week
cfs quota set /cfs/home/ann --bytes 10G --soft-bytes 8G --grace 7d
# Limit the number of a user's files
cfs quota set --user ann --inodes 1M
# Create a volume for a tenant
cfs volume create physics --quota 2T --inodes 10M
# Show the volumes with their usage and limits
cfs volume list
# Destroy a volume with its keys and files
cfs volume remove physics
# Keep a busy tenant from slowing the others
cfs volume set physics --operations 2000 --bandwidth 100M
# Put a directory into a storage class, and move its data there
cfs class assign /cfs/scratch fast
# Define a class for hard disks
cfs class create archive --disks hdd --profile 8+3
# Keep data on SSDs until it has been unused for 30 days
cfs class create fast --disks ssd --profile 2+1 --descend-to archive --after 30d
# See which class each disk has
cfs node disks
# Correct the class of a disk behind a RAID controller
cfs class label storage1 ssd --disk /srv/disk3
# Show the classes, their free space and their directories
cfs class list
# Remove a class that no directory has any more
cfs class remove fast
# Keep cold data in its class
cfs class set fast --after never
# Let a directory follow its parent again
cfs class unassign /cfs/scratch
# Move data to a bucket once it has not been read for 90 days
cfs tier add s3://archive/cfs --s3-region eu-west-1 --after 90d
# Move a finished project to the bucket now
cfs tier evict /cfs/projects/2024
# Keep a database on the disks
cfs tier pin /cfs/db
# Bring a data set back before a job reads it
cfs tier recall /cfs/datasets/images
# Bring all data back, and stop using the bucket
cfs tier remove
# Evict only when the disks fill up
cfs tier set --after never --high 70% --low 50%
# Replace the access key
cfs tier set --s3-credentials new-credentials
# Show how much data is in the bucket
cfs tier status
# Allow a pinned directory to be evicted
cfs tier unpin /cfs/db
# Switch a mount to the newly installed release
cfs remount /cfs
# Create a bucket that ann owns
cfs s3 bucket create photos --user ann
# Delete an empty bucket
cfs s3 bucket delete photos
# List mapped and public buckets
cfs s3 bucket list
# List every bucket with its owner, versioning and quota
cfs s3 bucket list --all
# Remove a bucket's mapping and public access
cfs s3 bucket remove talks
# Publish a directory for anonymous reading
cfs s3 bucket set talks --path /cfs/home/ann/talks --public
# Require an access key again
cfs s3 bucket set talks --private
# Keep every backup for 30 days, in at most 2 TiB
cfs s3 bucket set backups --object-lock --retention compliance:30d --quota 2T
# Set a policy, and remove the lifecycle rules
cfs s3 bucket set photos --policy policy.json --lifecycle none
# Show the settings and rules of a bucket
cfs s3 bucket show photos
# Print the certificates, to save as a client's CA bundle
cfs s3 ca
# Show the current default
cfs s3 defaults
# Make new buckets private
cfs s3 defaults --private
# Create a key with all of ann's permissions
cfs s3 key create --user ann
# Create a key for one bucket only
cfs s3 key create --user backup --write archive
# Create a key for the buckets of one volume
cfs s3 key create --volume physics --user 1001
# Keep the key that an application used with MinIO
cfs s3 key import photo-app --user ann --secret-file secret.txt
# Give an S3 user a key that can do less than the user, for 90 days
cfs s3 key create --user ann --policy uploads.json --valid 90d
# Suspend a key
cfs s3 key set CWX4ZK2QFN7LRJ3T5UYA --disable
# Add a user who may use all buckets
cfs s3 user add app --policy readwrite
# Add a user who has the files of a local user, and the rights of a group
cfs s3 user add ann --uid ann --group staff
# List the users with their policies and keys
cfs s3 user list
# Suspend all keys of a user
cfs s3 user disable ann
# Let them work again
cfs s3 user enable ann
# Remove a user who has left, with all keys
cfs s3 user remove ann
# Create a group with two members
cfs s3 group add staff ann bob
# List the groups
cfs s3 group list
# Suspend all members of a group
cfs s3 group disable staff
# Let the members work again
cfs s3 group enable staff
# Take a user out of a group
cfs s3 group remove staff bob
# Create or replace a policy
cfs s3 policy set reports reports.json
# Save a policy, to edit it
cfs s3 policy show reports
# List the policies, and who has them
cfs s3 policy list
# Give a policy to all members of a group
cfs s3 policy attach reports --group staff
# Take a policy from a user
cfs s3 policy detach readwrite --user app
# Remove a policy that is no longer attached
cfs s3 policy remove reports
# Let a web application upload from the browser, to any bucket
cfs s3 origins https://app.example.com
# Define a webhook that the buckets of the default volume may send events to
cfs s3 target add pipeline https://ingest.example/events --token-file token.txt
# Move its receiver, and keep the events that wait
cfs s3 target set pipeline --url https://ingest2.example/events
# Check that the receiver is reachable
cfs s3 target test pipeline
# Show how many events wait for each target
cfs s3 target list
# Stop sending events to it
cfs s3 target remove pipeline
# Copy the users, buckets and versions of a MinIO; asks for its root password
cfs s3 import http://minio:9000 --root-user admin
# List the keys and their users
cfs s3 key list
# Revoke a leaked key
cfs s3 key remove CWX4ZK2QFN7LRJ3T5UYA
# End all temporary keys and single sign-on sessions
cfs s3 key revoke-temporary
# Let people sign in to the console through a provider; asks for the client's secret
cfs oidc provider set corp --issuer https://sso.example.com --client-id cfs --client-secret-file -
# Accept the tokens of Kubernetes service accounts, with keys from a file
cfs oidc provider set k8s --issuer https://kubernetes.default.svc --audience cfs --jwks-file jwks
# List the providers
cfs oidc provider list
# Stop trusting a provider
cfs oidc provider remove k8s
# Show the claims of a token, and the rules that it matches
cfs oidc check k8s --token-file token
# Make a group administrators of the console
cfs oidc rule add admins --provider corp --claim groups=storage --role administrator
# Give each member of a group their own files
cfs oidc rule add staff --provider corp --claim groups=staff --user-claim preferred_username
# Let the pods of one namespace write to one bucket
cfs oidc rule add ml --provider k8s --claim kubernetes.io/namespace=ml --user 2001 --write models
# List the rules
cfs oidc rule list
# Withdraw a rule, and end its sessions
cfs oidc rule remove ml
# List the gateways and their clients
cfs gateway list
# Stop reporting a gateway whose machine is gone
cfs gateway forget gateway2
# Let a gateway that joined for the default volume serve all volumes
cfs gateway allow-volumes gateway1
# Issue gateways' HTTPS certificates only for one domain and one network
cfs gateway domains s3.example.com 192.0.2.0/24
# Add a floating address for NFS and SMB clients
cfs gateway address add 192.0.2.10
# Show which gateway serves each address
cfs gateway address list
# Remove an address that no client uses any more
cfs gateway address remove 192.0.2.10
# Export a directory to one network
cfs nfs export add /cfs/projects --to 192.0.2.0/24
# Let a backup server read everything as root
cfs nfs export add /cfs --to 192.0.2.7 --read-only --squash none
# Export a whole volume, which clients mount as /.volumes/physics
cfs nfs export add / --volume physics --to 192.0.2.0/24
# List the exports and their options
cfs nfs export list
# Stop exporting a directory
cfs nfs export remove /cfs/projects
# Release the locks of a client that was switched off
cfs nfs unlock 192.0.2.7
# Serve NFS on the standard ports
cfs serve gateway --dir /var/lib/cfs/gateway --nfs
# Serve NFS and SMB, as root
cfs serve gateway --dir /var/lib/cfs/gateway --nfs --smb
# Run the controller of the Kubernetes driver
cfs serve csi --endpoint unix:///csi/csi.sock --token-file /etc/cfs/token
# Run the mounts of a Kubernetes node
cfs serve csi-mounts --token-file /etc/cfs-token/token --state /var/lib/cfs-csi --node-name a
# Run the plugin of a Kubernetes node
cfs serve csi-node --endpoint /run/csi.sock --state /var/lib/cfs-csi --node-name a
# Serve plain HTTP on port 9000
cfs serve gateway --dir /var/lib/cfs/gateway --s3 0.0.0.0:9000
# Serve HTTPS with virtual-hosted buckets
cfs serve gateway --dir /var/lib/cfs/gateway --s3 :443 --https --domain s3.example
# Serve behind a load balancer
cfs serve gateway --dir /var/lib/cfs/gateway --s3 :9000 --trusted-proxy 10.0.0.0/24
# Run the node without systemd
cfs serve meta --dir /var/lib/cfs/meta
# Run the node, with Prometheus metrics on port 9311
cfs serve storage --dir /var/lib/cfs/storage --metrics :9311
# Share a directory that mounts, NFS and S3 use too
cfs smb share add projects /cfs/projects
# Let SMB clients cache a directory that only they use
cfs smb share add profiles /cfs/profiles --smb-only
# Take the backups of Macs, up to 2 TiB in all
cfs smb share add backups /cfs/backups --time-machine 2T
# Share a directory of a volume with that volume's users
cfs smb share add papers /papers --volume physics
# List the shares and their directories
cfs smb share list
# Stop sharing a directory
cfs smb share remove projects
# Add ann, or change her password
cfs smb user add ann
# Add a user without a local account, from a script
cfs smb user add scanner --user 2001 --password-stdin
# Add a user who can open only the shares of one volume
cfs smb user add marie --user 3001 --volume physics
# List the users and their ids
cfs smb user list
# Remove a user and end the user's sessions
cfs smb user remove ann
# Join a domain as the computer FILES
cfs smb domain join ad.example.com --name files
# Admit one group of the domain to a share, and let another read
cfs smb share add hr /cfs/hr --allow 'EXAMPLE\\HR' --allow-read 'EXAMPLE\\Auditors'
# Add a hidden share for robocopy /B and for repairs of permissions
cfs smb share add 'homes$' /cfs/homes --allow 'EXAMPLE\\IT' --admin 'EXAMPLE\\IT'
# Check that the gateways reach a domain controller
cfs smb domain status
# Leave the domain, and delete the computer's account
cfs smb domain leave
# Run the agent, as the unit cfs-upgrade does
cfs serve upgrade
# Install everything on one machine with three data disks
cfs setup --host a.example --disk /srv/a --disk /srv/b --disk /srv/c
# Use the old primary's version of a file
cfs site apply /shop/orders.db
# List the conflicts after a failback
cfs site conflicts
# Keep the live version of a file
cfs site discard /home/ann/notes.txt
# Stop replicating to site-b
cfs site forget site-b
# Invite a new site named site-b
cfs site invite site-b
# Show which site is the primary
cfs site list
# Pause replication during network maintenance
cfs site pause
# Resume replication afterwards
cfs site resume
# Check how far the secondary is behind
cfs site status
# Limit replication to 20 MiB/s
cfs site throttle 20M
# Remove this site's limit
cfs site throttle none
# Snapshot the entire file system
cfs snapshot create nightly
# Snapshot one directory tree
cfs snapshot create before-upgrade /cfs/home
# Snapshot a volume
cfs snapshot create monday --volume physics
# Delete one snapshot
cfs snapshot delete before-upgrade
# Compare a snapshot with the live tree
cfs snapshot diff /cfs/home before-upgrade
# Compare two snapshots
cfs snapshot diff /cfs/home monday tuesday
# List the snapshots and schedules of the default volume
cfs snapshot list
# List those that cover any part of /cfs/home
cfs snapshot list /cfs/home
# Preview the rollback of a directory
cfs snapshot restore before-upgrade /cfs/home/ann --dry-run
# Roll one path back
cfs snapshot restore before-upgrade /cfs/home/ann/thesis
# Keep 24 hourly and 7 daily snapshots
cfs snapshot schedule /cfs/home --keep hourly=24,daily=7
# Remove the schedule, keeping its snapshots
cfs snapshot schedule /cfs/home --keep none
# Check the cluster's health
cfs status
# Watch a recovery
cfs status --watch
# Print the status for a script
cfs status --json
# Flush the entire mount
cfs sync /cfs
# Flush one file
cfs sync /cfs/data/results.csv
# Purge files that were deleted at least a week ago
cfs trash empty /cfs/home/ann --older 7d
# Keep deleted files for a week
cfs trash keep 7d
# Disable the trash
cfs trash keep none
# List the entire trash
cfs trash list
# List the files deleted below one directory
cfs trash list /cfs/home/ann
# Unmount safely
cfs umount /cfs
# Unmount although the cluster is down, discarding unstored data
cfs umount /cfs --force
# Restore a deleted file or tree
cfs undelete /cfs/home/ann/thesis
# Start three metadata and three storage nodes, and mount at ./mnt
cfs up
# Start the smallest cluster, without redundancy
cfs up --meta 1 --storage 1 --mount /tmp/cfs
# Survive the loss of any one of three disks
cfs up --meta 1 --disk /srv/a --disk /srv/b --disk /srv/c
# Serve only S3, without FUSE, until Ctrl-C
cfs up --no-mount --s3 127.0.0.1:9000 --foreground
""".strip().split("\n")
LINES = _TEXT[1::2]
"""The example command lines shown in help pages, without their comments."""


def examples_of(command: str) -> list[str]:
    """Return the comment and command lines of the examples for a command such as `cfs up`."""
    return [
        text
        for comment, line in zip(_TEXT[::2], LINES, strict=True)
        if f"{line} ".startswith(f"{command} ")
        for text in (comment, line)
    ]


def name_of(command: typer.models.CommandInfo) -> str:
    """Return the word that selects a command in its group."""
    assert command.callback is not None
    return command.name or command.callback.__name__.replace("_", "-")


def add_examples(app: typer.Typer, name: str = "cfs") -> None:
    """Append usage examples to each CLI command's help, and let the text wrap to any width.

    A former spelling is hidden, and shows the examples of the command that it stands for.
    """
    for group in app.registered_groups:
        assert group.typer_instance is not None
        spelling = f"{name} {group.name}" if group.name else name  # unnamed ones join their parent
        group.hidden = spelling in FORMER
        add_examples(group.typer_instance, spelling)
    for command in app.registered_commands:
        spelling = f"{name} {name_of(command)}"
        command.hidden = spelling in FORMER
        command.epilog = "\n  ".join(["Examples:", *examples_of(FORMER.get(spelling, spelling))])
        # Typer would keep the docstring's line breaks and wrap each line again.
        description = command.help or inspect.getdoc(command.callback) or ""
        command.help = re.sub(r"(?<=\S)\n(?=\S)", " ", description)
