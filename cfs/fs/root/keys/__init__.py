"""The root group's wrapped secrets, and certificate admission.

vault      wraps and unwraps the CA key and the volume keys
master     rotates the master key
admission  decides which certificates may be renewed and which names are taken
"""
