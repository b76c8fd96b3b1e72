"""Formatting of command output, as text and as JSON.

screen      escapes untrusted text for the terminal
streams     escapes standard output and error
report      prints a result or error as a sentence or JSON event
meter       progress of work that a command does locally
watching    the --watch loop
overview    the layout of the cluster status
classes     storage classes
data_paths  which processes use the native engine
placement   rebalance plans and failure domains
backups     backup listings and destinations
gateways    gateways, service addresses and exports
rows        rows with file names, as a table, CSV or JSON
sharing     the results of the sharing workloads of `cfs bench`
tier        the state of the tier
totals      human-readable sizes
"""
