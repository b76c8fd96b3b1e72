"""Administrative commands. `cfs.core.api.admin` defines their requests and replies.

admin      the dispatcher, and the commands for tokens, certificates and garbage collection
api_tokens bearer tokens of the admin API and the console
jobs       starting, listing and controlling jobs
nodes      nodes, the erasure profile and cluster settings
shards     listing and adding metadata shards
quotas     setting, listing and checking quotas
snapshots  snapshots, their schedules and the trash
s3         S3 keys and bucket settings
insight    read-only queries about the cluster
explain    the data locations and lease holders of a file
usage      recent request statistics of all nodes
"""
