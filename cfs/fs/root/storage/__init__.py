"""The features that keep the data: placement, maintenance, checks and tiering.

features       declares this package to the runtime
node_commands  the commands that drain and remove nodes, plan moves and set the profile
disk_drain     empties and removes one disk of a node
disk_balance   balances the data between the disks of each node
tree_reader    lists the files of a directory tree, for scrub and tiering
placement/     placement, repair and movement of fragments
segments/      garbage collection, compaction and rewriting of segments
checks/        consistency checks: scrub and fsck
classes/       storage classes, and moving data between them
tier/          tiering of cold segments to an S3 bucket
"""
