"""The commands of `cfs`, which `cfs.cli.main` imports on demand.

admin             admin rebalance, settings, set, profile
admin_backup      admin backup
admin_node        node add, drain, remove, set, usage, disks
api_token         admin token
audit             admin audit
backup            backup create, list, verify, prune, restore, schedule, status, forget
bench             bench
classes           class
clock             admin clock
clone             clone
cluster           cluster init, rotate-ca
console           console
cost              admin cost, prices, forecast
debug             debug bundle
down              down
drill             admin drill
events            admin events
explain           explain
index             admin query, top-users, top-dirs, find, stale, index
jobs              admin jobs, admin job; following a job's progress
key               key split, combine, rotate, replace-master, confirm
links             admin links
lost              node lost, tokens
maintenance       node maintenance
members           node token, join, list, revoke, readmit, recover-admin
mount             mount
mount_helper      mount-helper
nfs               nfs
node              node
oidc              oidc
own               node own
placement_groups  admin groups
preflight         admin preflight
quota             quota set, remove, list, check
readdress         node readdress
rebuild_meta      node rebuild-meta
rediscover        node rediscover
remount           remount
repair            admin repair
add_disk          node add-disk
replace_disk      node replace-disk
backup_restore    backup restore, backup extract
release           admin release
restore           admin restore, node recover-meta
restore_meta      node restore-meta
discard_mirror    node discard-mirror
review            admin review
s3                s3 ca, defaults, key
s3_bucket         s3 bucket
s3_import         s3 import
s3_origins        s3 origins
s3_target         s3 target
s3_users          s3 user, group, policy
scrub             admin scrub, fsck, findings
serve             serve meta, storage, gateway
serve_csi         serve csi
serve_csi_node    serve csi-node, csi-mounts
sessions          admin sessions
setup             setup
shards            admin shards
site              site, failover, failback
smb               smb
smb_domain        smb domain
snapshot          snapshot create, list, delete, schedule, diff, restore
status            status
sync              sync
system_files      install-system-files
tier              tier
top               admin top
trash             trash, undelete
umount            umount
up                up
upgrade           admin upgrade
volume            volume
warmup            warmup
webhook           admin webhook
"""
