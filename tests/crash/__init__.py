"""Crash consistency: short sequences of operations, with a crash at every persistence point.

python -m tests.crash --help

table      the initial tree, the operations and their arguments, and the sequences
model      the states allowed after a crash
points     persistence points: the instants at which a write becomes durable
base       one simulated cluster with the initial tree, booted once
crash      runs a case in a fork of the base cluster, and forks again for each crash
command    the command line, with resumable progress
"""
