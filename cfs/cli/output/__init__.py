"""Formatting of command output, as text and as JSON.

screen      escapes untrusted text for the terminal
report      prints a result or error as a sentence or JSON event
meter       progress of work that a command does locally
watching    the --watch loop
overview    the layout of the cluster status
placement   rebalance plans and failure domains
totals      cluster-wide sums and human-readable sizes
"""
