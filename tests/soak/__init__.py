"""Soak test: runs a cluster for hours with occasional faults, to find leaks and slowdowns.

python -m tests.soak --help          (as root)

command    the command line: rounds of work until the time is over
sampler    memory, descriptors and threads of every process
latency    latency histograms by operation and time
verdict    detects leaks and slowdowns
page       the report: one HTML file
chart      time series charts in SVG
"""
