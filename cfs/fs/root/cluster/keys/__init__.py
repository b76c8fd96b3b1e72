"""Stores the cluster's keys encrypted under the master key, and decides who gets certificates.

vault      wraps and unwraps the CA key and the volume keys
master     rotates the master key
admission  decides which certificates may be renewed and which names are taken
web_names  decides which names a gateway's HTTPS certificate may have
"""
