"""Cluster membership of a process: its identity, cluster map and calls to the cluster leader.

directory         the identity and state that a node keeps on disk
envelope          the checksum of a node's small files
process_directory the directory of a metadata node's shard process
view              the newest cluster map that this process has seen
moves             address changes that the cluster map does not show yet
map_delta         differences between versions of the cluster map
trusted_clock     the cluster's time, for schedules, expiry and retention
leader            calls to the current root leader
heartbeat         reports this node's state to the root leader twice a second
incarnation       tells this process apart from earlier runs and copies of its node
load_reporter     reports the load and stored bytes of volumes to the root leader
audit             sends audit entries to the root leader
by_address        calls the root leader without a cluster map
join              enrols a machine with a token
renewal           renews this process's certificate
reach             probes whether other nodes are reachable
member_transport  handles expired certificates, both this process's and its peers'
"""
