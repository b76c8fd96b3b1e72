"""The other FUSE binding, through pyfuse3 (`cfs mount --binding pyfuse3`): what tests compare with.

mount      options, start, end
handlers   its request handlers
read_only  the same where nothing may change
orders     what cfs commands ask of it
listing    what its open directories have fetched
"""
