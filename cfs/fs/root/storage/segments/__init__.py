"""Maintenance of data segments: garbage collection, compaction and rewriting.

collector      frees unreferenced segments in rounds
commands       the commands that list rounds and start a pass
orphan_search  has the storage nodes find unreferenced fragments
survey         finds the live chunks of segments
compactor      rewrites the live chunks of mostly dead segments
locator        finds the copies of chunks by id
relocator      copies chunks to new segments and switches their references
rescuer        moves the readable chunks of lost segments
dispatcher     hands that copying to the storage nodes
rechunker      rewrites file ranges that use only a small part of their chunks
rewriter       re-encodes segments with the current erasure profile
reencryptor    re-encrypts data with a new volume key and retires the old keys
retained       keeps the chunks that the newest metadata backup needs after a rewrite
relinker       locates, after a restore, the chunks that have moved since the backup
kinds          the kinds of this package's problems in `cfs status`
legacy_orphans  finds orphaned fragments below feature level 5
"""
