"""A server for unary gRPC calls on a Unix socket, which is how Kubernetes calls its drivers.

status       status codes, and the status of a CFS error
codec        converts typed structs to and from Protocol Buffers
methods      typed method definitions, and tables of handlers
connection   one HTTP/2 connection: flow control, limits and deadlines
server       the listening socket
shared_path  the path of that socket, which overlapping servers share
"""
