"""The decisions about a metadata mirror, which `cfs.fs.meta.mirror` carries out.

lineage  whether a stored copy is older than its node, newer, or unknown
machine  when copies are made, read back and deleted, and when the node stops
proof    whether a copy has every acknowledged change, for a restore
"""
