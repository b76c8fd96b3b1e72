"""Planned outages of single machines: `cfs node maintenance`.

windows   stores which machines are in maintenance, and until when
machines  finds the members of a machine, and checks that the cluster can do without them
service   handles the commands, reports the windows and ends them
"""
