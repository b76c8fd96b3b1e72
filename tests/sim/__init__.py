"""Deterministic simulator: complete clusters in one thread, on virtual time, from one seed.

python -m tests.sim --help

engine        virtual time, deterministic scheduling, frozen processes
clocks        each machine's wall and monotonic clocks
network       byte streams between hosts, and link faults
disks         disks and key-value stores that outlive a process
homes         in-memory node directories
machine       one machine: its ports and its process restarts
cluster       creates and supervises a cluster
clients       slow kernels and tiny limits for the clients
loop_waits    finds where a metadata node's event loop waits for its disk
storage_limits  tiny limits for the storage nodes
workload      the clients' operations
guards        counters that clients update under lock files and locks
races         clients that use inodes while they are being unlinked
faults        fault schedules and fault injection
changes       membership changes, lost disks, snapshots, rebalancing
accidents     an operator's mistakes with machines and disks
shared_drives disks that turn out to share a drive
limits        quota changes and quota checks
versions      two product versions in one process
next_version  the features that the simulated next version adds
upgrades      rolling upgrades and rollbacks
operator      administrative commands to the root leader
snapshots     adds the contents of snapshots to the history
history       the record of client operations and their durability
linear        the linearizability checker
sketch        a faster linearizability check for file contents
models        the sequential models
explanations  requires an injected fault behind every error
watch         invariants checked during a run
truth         compares the status with the fragments on the disks, during a run
leases        checks at every step that each trusted lease is on record
checks        invariants checked after a run
stored        checks that every referenced segment has all its fragments
space         checks that unused space is reclaimed
run           one run of one seed
sites         a run with two replicating sites
site_restarts such a run in which whole sites restart
lan           counts the round trips of a client's operations
wan           counts the round trips between two distant sites
pairs         runs that combine features, and scenarios for everything that deletes data
journals      scripted scenarios for fsync journals
queue_journals  the same for the journals of directories; `queue_journal_bugs` has their bugs
copies        scripted scenarios of reverted, copied and removed machines
mirror        the log, mirror and restore of one machine under pairs of disk faults
slow_disks    scripted scenarios of slow and hung disks
slow_links    a client on a slow link, and another one in the same directories
journal_store the twin of the engine on metadata nodes; see `journal_grants` and `grant_bugs`
images        snapshots of machines
losses        scripted scenarios for lost and missing fragments
everyday      a fault-free run that detects buffers in reference cycles
command       the command line and its process pool
kept          minimised regression seeds
stage         clients and stopping points for scripts
handoffs      files that one client publishes and the others read at once
handoff_bugs  seeded bugs in the flushes for those readers
directed      scripts for the orders of events that expose deliberate bugs
scripted      a run of one script
bugs          seeded bugs that the simulator must detect
trace         the hashed event trace
"""
