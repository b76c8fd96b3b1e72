"""A storage node's part in tiering; see `docs/design/tiering.md`.

service    serves `store.tier_*`: reads, and the requests of the root leader
mover      uploads and recalls segments, and swaps fragments with stubs
inventory  lists local fragments and stubs, with the time since their last read
downloads  lets a slow download outlive its reader
heat       tracks reads, to find cold and hot segments
objects    the layout of the bucket, and verified access to it
link       the tier's configuration, and the health of the connection to its bucket
"""
