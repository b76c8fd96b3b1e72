"""Decides who gets certificates, and rotates the cluster's keys.

enrolment  the commands for join tokens and certificates
admission  decides which certificates may be renewed and which names are taken
web_names  decides which names a gateway's HTTPS certificate may have
rotation   the commands that rotate the CA and the volume key
outdated_clients  finds the clients that a rotation of the CA would evict
master     rotates the master key
"""
