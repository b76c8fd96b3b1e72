"""The storage node: encrypted fragments on its disks, and its part of the dedupe index.

    service    serves `store.*` over all disks of the node and picks a disk for each put
    separation  keeps the fragments of one segment on distinct devices
    sharing    assigns the disks to devices, also if they turn out to share a drive
    single_copies  notes the data that the last disk of a mirrored pair stores alone
    confinement  confines callers to their volumes
    volume_space  keeps each volume within its limit of stored bytes
    fragment_server  lets the native engine serve reads and receive fragments
    native_puts      admits those fragments
    record_image     such a fragment in memory
    transfer   lists, fetches, fences and drops fragments for placement group moves
    read_back  verifies the fragments of such a move, in disk order
    sorter     moves fragments to the disks of their storage class, and off shared drives
    drainer    empties one disk onto the others, and removes it
    balancer   moves fragments from fuller disks to emptier ones
    orphans    finds the fragments that no file references
    tier       moves segments to and from an S3 bucket, and reads them there
    replacing  decides whether another node may overwrite a local fragment
    last_state  keeps the access tables, and gives them and the map to a restored node
    stats      the node's statistics and warnings
    scrubber   periodically verifies all stored fragments
    disk_scrubber  does that for one disk, in the order of its logs
    verify     checks one fragment on disk against the index
    repairer   rewrites a damaged fragment
    salvage    rebuilds fragments from the good blocks of damaged ones
    stripes    deep scrub: verifies a segment across all its fragments
    peers      reads and writes fragments on other storage nodes, for repair
    reporter   sends scrub findings to the root group
    opener     opens the node's disks and refuses wrong or missing ones
    disk_list  the persistent list of the node's disks
    committer  group commit: concurrent changes to a disk share one sync
    elevator   orders the reads of repairs and moves by their position on a disk
    engine     one disk: puts, gets, deletes, checkpoints, faults and space
    jobs       put and delete requests to a disk
    reclaim    frees the space of deleted fragments
    recovery   replays the logs into the index after a crash, or rebuilds the index
    log_check  checks the log files where the index or the identity may be wrong about them
    locator    finds a fragment among the disks, off the event loop
    upkeep     the worker that converts indexes, and runs the next two
    tidying    compacts sparse log files, and restores the holes of a copied disk
    duplicates drops the second copy of a fragment that is on two disks
    dedupe     the node's part of the dedupe index
    index      where each fragment of a disk is
    presence   the filter that tells from memory which segments a disk may hold
    buffered   the pairs of an index: its store, and the changes since the last checkpoint
    index_files  the files of those stores
    watchdog   keeps a disk from waiting for a hung `storage.index_dir`
    encodings  lists the fragments that need re-encoding
    entry      the index entry of a fragment
    scan       reads a log record by record, skipping damage and holes
    fragment_log  the append-only log files
    open_files the cache of their descriptors
    identity   the file that ties a disk to its cluster and node
    history    the recent openings of a disk, which reveal a revert
    layout     the directory layout of a disk, and opening its index

The record format is `cfs.core.segment.record`; files come from `cfs.fs.disk`.
"""
