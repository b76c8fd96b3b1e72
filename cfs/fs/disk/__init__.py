"""Directories of append-mostly files: the only way product code accesses a disk.

port        the directory and file interfaces
real        the Linux implementation
descriptor  a descriptor that is not closed while another thread uses it
reserve     preallocates blocks ahead of a growing file
whole       writes small files atomically
latency     decides whether a disk is slow or hung
media       detects the drives under a directory, and their kind
advice      explains disk errors to the operator
memory      an in-memory implementation with crashes, errors, bit flips, reverts and unplugging
"""
