"""Answers about the stored data, its cost and its growth, and alerts without Prometheus.

service   assembles this package for one metadata node
stored    the replicated settings, capacity history and alert state
files     the administrative commands of the file index
space     the totals of all storage nodes
pricing   the cost model
cost      cost reports and budgets
forecast  records the capacity history and extrapolates it
alerting  decides which alerts to send
webhook   sends one HTTP request
"""
