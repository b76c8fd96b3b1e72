"""The alternative FUSE binding (`cfs mount --binding pyfuse3`), a reference for tests.

mount      mounting and shutdown
device     ranged invalidations and the queue of requests, which pyfuse3 lacks
handlers   the request handlers
read_only  the handlers of a read-only mount
control_requests control requests from `cfs` commands
listing    buffered entries of open directories
"""
