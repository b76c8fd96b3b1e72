"""The driver's processes on a Kubernetes node. See docs/design/kubernetes-nodes.md.

They run on every node, so they import little, and share only a directory.

state         that directory: its layout, records and locks
capability    checks how a volume is to be mounted
binds         bind mounts of directories in a shared mount
storing       waits until a shared mount has stored its data
attachments   obtains and releases the volumes that are for one node
attach        the process that asks the cluster for them
publications  publishes volumes for pods, and repairs them
service       the Node service of CSI
plugin        the process that serves it, and registers with the kubelet
credentials   notices that the node's identity in a CFS volume is obsolete
enrolment     the process that obtains the next
errands       runs `attach` and `enrolment`
shared_mount  starts, takes over, revives and ends the mount of one CFS volume
host          the process that runs mount daemons in its container
"""
