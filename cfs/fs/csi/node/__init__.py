"""The driver's processes on a Kubernetes node.

capability    checks how a volume is to be mounted
"""
