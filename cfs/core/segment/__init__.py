"""The formats of segments and of their fragments on disk.

container  chunks in a segment, self-describing
record     a fragment in a fragment log
stub       the stand-in for a fragment whose segment is in the tier
"""
