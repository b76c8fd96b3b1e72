"""Prepares values for people, in the same way for the command line and the console.

accounts   names of users and groups
escaping   keeps untrusted names from controlling a terminal or a shell
totals     cluster-wide totals from a status
tolerance  the machines and disks that may fail
classes    the disks of a status, with their classes
kept_space the space that silent clients keep
audit_log  verifies and formats the audit log
"""
