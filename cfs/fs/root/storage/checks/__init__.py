"""Consistency checks of stored data and metadata.

scrub       the job that verifies all stored data
lateness    reports the nodes whose background scrub is too slow
kinds       the kind of that problem
stripes     walks all segments and verifies each stripe
inventory   decides which segments a repair has found lost
examiner    examines the segments that readers miss, and closes the findings that have ended
losses      stores the findings about lost segments
replicas    compares metadata replicas
comparer    runs the replica comparison on a schedule
fsck        the job that checks the namespace
tallies     counts the directory entries of each inode
boundaries  checks that volumes are whole and separate
ancestry    checks that directories are connected to the root
"""
