"""ONC RPC version 2 (RFC 5531), the transport of NFS and its side protocols.

xdr         encodes and decodes the basic data types
message     calls, replies and credentials
dispatch    programs, procedures and the duplicate request cache
records     record marking on a TCP connection
server      TCP and UDP listeners, and their limits
client      single outgoing calls
portmap     a port mapper, and registration with a running rpcbind
"""
