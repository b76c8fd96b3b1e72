"""Soak test: runs a cluster for hours with occasional faults, to find leaks and slowdowns.

python -m tests.soak --help          (as root)

command     the command line: rounds of work until the time is over
package     unpacks the package under test
deployment  the cluster, with gateways, a second site and every feature on
faults      one fault at a time, and the recovery after each
lanes       threads that repeat steps, and judge their errors
programs    steps of real programs, on mounts and through gateways
features    steps of an administrator
sampler     memory, descriptors, threads, disk use and metrics of every member
latency     latency histograms by operation and time
results     what a run has measured and found
verdict     detects leaks and slowdowns
page        the report: one HTML file
chart       time series charts in SVG
"""
