"""The data path: moves file data between a client and the storage nodes.

    uploader         turns data into durable extents, and encrypted chunks into references
    write_batcher    combines the small writes of many files into one
    flow             the pipeline of one write: batches, threads and limits
    source           the input of a write: complete runs, or a stream still being written
    sender           stores one segment on its nodes: placement, retries, free space
    native_writer    encodes and sends a segment on the native engine's threads
    references       verifies entries of the dedupe index
    tables           checks references against the chunk tables of segments
    holders          checks that a duplicate's segment has all its fragments
    dedupe           queries and updates the index of stored chunks
    fetcher          turns extents into verified plaintext; the chunk cache
    disk_cache       the persistent cache of ciphertext: threads, timeouts, write queue
    cache_directory  its files, space accounting and eviction
    native_reader    fetches and decrypts healthy chunks on the native engine's threads
    fragments        reads byte ranges of segments, healthy or degraded
    missing          reports the segments whose fragments a read has missed
    segment_reader   reads the tables and encrypted chunks of segments
    repacker         copies chunks into a new segment, on a storage node
    nodes            tracks which storage nodes are usable
    fragment_client  typed RPC calls to storage nodes
    waits            measures how long operations have waited for storage nodes
    budget           a FIFO semaphore that counts bytes

Formats and algorithms are in `cfs.core.data`, `cfs.core.code` and `cfs.core.segment`.
"""
