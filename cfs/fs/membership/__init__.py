"""What every process has of the root group.

directory    what a node keeps on disk of its own identity, and how
view         the newest cluster map this process knows
leader       calls to the root leader, wherever it is
heartbeat    tells the root leader twice a second how this node is
by_address   asks the root leader without knowing the cluster map
join         enrols with a token
renewal      keeps this process's certificate in force
reach        finds out which other nodes a node cannot reach
member_transport  lets members in that were away, renews before the first connection
"""
