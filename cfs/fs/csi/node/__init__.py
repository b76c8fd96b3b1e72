"""The driver's processes on a Kubernetes node. See docs/design/kubernetes-nodes.md.

They run on every node, so they import little, and share only a directory.

state         that directory: its layout, records and locks
capability    checks how a volume is to be mounted
binds         bind mounts of directories in a shared mount
publications  publishes volumes for pods, and repairs them
service       the Node service of CSI
plugin        the process that serves it, and registers with the kubelet
enrolment     the process that makes a node a client of one CFS volume
shared_mount  starts, takes over, revives and ends the mount of one CFS volume
host          the process that runs mount daemons in its container
"""
