"""Placement of fragments and metadata replicas on nodes.

group      maps a segment to its placement group
classes    storage classes: their groups and their disks
domains    failure domains (zones, racks, hosts) and their member limits
stacking   groups that name a node several times, for several of its disks
drives     joins the disks that share physical drives
weights    derives the storage nodes' weights from their disks
shares     each storage node's weighted share of placement slots
capacity   free space for new data, from the nodes' heartbeats
balance    the division of a node's fragments between its devices
planner    assigns storage nodes to placement groups, in fragment order
repair     finds missing and misplaced fragments
replicas   assigns metadata nodes and preferred leaders to Raft groups
processes  distributes a metadata node's replicas and leaders over its processes
"""
