"""The metadata mirror: encrypted copies of a node's log and state on its machine's data disks.

It protects metadata that has too few replicas on other machines. Every write of the node is
appended to the copies before it is acknowledged, so a copy holds what a power failure would have
left on the node's own disk. `cfs.core.mirror` makes the decisions, and
`cfs.fs.recovery.mirror_restore` turns a copy back into a directory.

directory    the port through which the copies on one data disk are read and written
copy_format  the bytes of a copy
copies       appends to the copies, and abandons those whose disk fails or hangs
sources      the log and the state store that pass their writes on, and are copied and repaired
ending       reads the last frames of a copy
replay       reads a whole copy back, and checks the log and the state in it
history      the node's record of its runs
escrow       keeps a new master key under the old one, until the operator has saved it
survey       follows the data disks, and judges the copies on them
driver       resumes, fills, checks and deletes copies, and repairs the node from them
"""
