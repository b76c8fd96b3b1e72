"""Networking: frames, RPC, connections and peer authentication.

ports         interfaces to the outside world: clock, entropy, threads, transport
frame         the wire format of a message: header, msgpack, payload
hello         version negotiation at the start of a connection
handlers      the dispatch table of this process's RPC methods
tasks         concurrent tasks that raise one error instead of a group
keyed_locks   locks that exist only while they are used
reloads       lets concurrent callers share one reload of a table
retry         repeats a call until it succeeds, or until a listing ends
periodic      the loop that runs periodic background workers
activity      lets those workers rest while their process is idle
supervision   keeps the failure of a background task from ending its node
workers       the status of the background workers of a process
native        access to the optional native engine
engine_events delivers the events and statistics of native threads
relayed       a connection whose TLS ends in the native engine
silence       keepalive: when a silent peer is pinged and when it is disconnected
congestion    recognises a slow link
calls         pending outgoing calls
accounts      per-member resource and rate limits of a server
meter         counts the load of each volume on a server, and turns tenants away
pacer         slows a tenant down to the limits of its volume
serving       incoming requests in flight
receiver      parses received bytes into frames
outbox        the bounded send queue and its writer task
peer          one connection: hello, read loop, deadlines, shutdown
rpc           the RPC server, and the names that roles import
pool          connections by node id, opened on demand with back-off
idle_timeout  calls that time out only on a lack of progress
leaders       routes calls to the leader of a Raft group
mandate       ties the changes of a gateway to the lease under which it serves
resolver      host names, with their last addresses as a fallback
listening     the listening sockets of every protocol
tls           the mutual TLS 1.3 transport
smc           sockets that use RDMA where both ends can
smc_diag      which of those sockets really use RDMA
memory        an in-memory transport for tests
certificates  the cluster CA and its certificates
clocks        formats times and clock skew for messages
identity      key, certificate and CA bundle, on disk and as a TLS context
token         join tokens
wrapping      encrypts secrets with the master key
caches        shrinks all caches for the soak test
counters      named event counters
http          an HTTP/1.1 server and client
grpc/         a gRPC server, for Kubernetes
oncrpc/       ONC RPC, the transport of NFS
interfaces    moves IP addresses between machines
histogram     latency histograms
log           the logger, which does not import structlog
usage         recent request statistics by method, client, user and directory
pages         large buffers in huge pages
resources     the cores and the memory that a process may use
boot_clock    the clock of leases, which counts suspends
system        the real clock, entropy source and thread pool
"""
