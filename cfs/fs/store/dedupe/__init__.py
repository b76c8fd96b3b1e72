"""A storage node's part of the dedupe index: where a chunk with a given id is already stored.

    service       serves `store.find`, `store.publish` and `store.forget` over all disks
    index         the entries of one disk: what is in memory, and when the disk may be read
    table         their stored form, from feature level 9
    legacy_table  their stored form below it, inside the fragment index
    budget        limits the time that a disk spends seeking for them

The index is a hint. A lost entry costs space, and clients verify what they are offered.
"""
