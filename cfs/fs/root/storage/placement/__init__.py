"""Placement of fragments on storage nodes: planning, repair and movement.

placer            proposes the members of placement groups and Raft groups
widening          decides when a node may hold several fragments of a segment
processes         moves shard replicas between the processes of a metadata node
plans             plans data movement for the current or a hypothetical cluster
redundancy        the repair, drain, rebalance and tidy jobs
repair_scheduler  starts repair and maintenance jobs automatically
balancer          starts a rebalance when data is unevenly distributed
splitter          raises the number of placement groups as the cluster grows
batches           chooses the moves that run together
mover             replaces members of placement groups: copy, switch, fence, verify, drop
shortener         removes surplus members from placement groups
fragments         lists, fetches, verifies and drops the fragments of placement groups
listing           merges the nodes' fragment listings in bounded memory
throttle          limits the load of data movement on each node
gaps              finds segments with missing fragments from listings alone
"""
