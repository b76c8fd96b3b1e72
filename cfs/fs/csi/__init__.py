"""The Kubernetes driver, which implements the Container Storage Interface (CSI).

In this package, as in CSI, a *volume* is what a claim gets: a directory. A volume of the cluster
is a *CFS volume*. See docs/design/kubernetes.md.

messages    the messages of CSI and of the kubelet's plugin registration
methods     their gRPC methods
ids         the ids of volumes and snapshots
identity    the Identity service
link        calls the cluster with the token in the Secret
parameters  the parameters of a StorageClass
controller  the Controller service
driver      runs the services of one process
node/       the processes on a Kubernetes node
"""
