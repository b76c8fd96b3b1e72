"""The routes of the admin API; `cfs.fs.console.routing` says how to declare one.

A viewer must see no file name. Routes for viewers therefore copy the fields that are safe, and pass
free text through `Call.private`.

health      status, performance and events
operations  jobs, nodes, sites, gateways and settings
files       directories, snapshots and the trash
data        top consumers, contention, cost, forecast and backups
classes     storage classes
volumes     volumes and their limits
buckets     buckets and their settings
users       S3 users, groups, policies and keys
objects     the file browser
access      sessions, tokens and the audit log
key_sessions  signing in with an S3 key
single_sign_on  signing in through an OIDC provider
"""
