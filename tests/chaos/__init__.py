"""Chaos tests: real processes in network namespaces, with faults and checked histories.

python -m tests.chaos --help          (as root)

wires      network namespaces, their bridge, partitions and rate limits
relay      a TCP proxy that delays, throttles and resets a namespace's connections
machines   servers and clients with their own namespace and disk, and their faults
guard      cleans up after a run, even one that was killed
cluster    creates a cluster with the operator's commands and supervises it
journal    a thread-safe operation history
work       workloads: register, set, append, rename swap, lock, bank transfers
jobs       git, mail and shell jobs of two users, and the stalls that they run through
bulk       small-file and large-file workloads for `tests.soak`
scenarios  the named fault scenarios
run        one run: workloads under a scenario, then recovery and checks
command    the command line
"""
