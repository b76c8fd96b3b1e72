"""Checks that a member of one volume can neither reach another volume nor break a node.

scene     a cluster with volumes, their owners, and a member that sends any request
requests  builds a valid request of every type, and lists and replaces its fields
probes    sends every request with the identifiers of other volumes
fuzzer    sends random requests
"""
