"""Failure detection and cluster health.

detector         decides which nodes are down, back or out
watcher          changes the states of nodes accordingly
status           builds the cluster status from the modules below
audiences        reduces the status for members of one volume
conditions       detects problems and describes each in one sentence
causes           condenses the problems into one line for each failed disk or node
kinds            the kinds of this package's problems in `cfs status`
survival         how many more node failures the cluster can survive
supply           what the storage nodes' disks can take
rebuilds         the rebuilds that run, are blocked, or would not fit
layout           how well the profile, the weights and the stacks fit the disks
shared_drives    the devices that may hold several fragments of a segment
shortfalls       the lost, damaged and weakly encoded data that is known
census           both of these as they are now, for jobs and commands
storage_classes  the space, redundancy and problems of each storage class
lag              detects lagging metadata replicas
slow_disks       names slow and hung disks
skew             detects clock skew
replication_lag  the state of replication between sites
"""
