"""Provisions claims and snapshots for Kubernetes, on behalf of members of the role `provisioner`.

See docs/design/kubernetes.md.

grants         the provisioners, their tokens and their volumes
nodes          the certificates of Kubernetes nodes
attachments    the node that has each ReadWriteOnce volume
records        the record of a claim or snapshot, and the directories that hold them
shared_client  the file system client that all requests use
copies         the job that fills a snapshot, a clone or a restored claim
deletion       the job that deletes discarded trees and their quotas
trail          the entries in the audit log
changes        creates, expands and discards
listing        lists, and reports health and free space
service        the RPC methods, and the declaration of the feature
kinds          the kinds of this package's problems in `cfs status`
"""
