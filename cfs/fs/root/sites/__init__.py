"""A second site: a cluster of its own that follows this one, or is followed by it.

Look first at `follower` (how a moment travels), then `source` (who gives it) and `takeover`.
Failback begins in `failback`; `merging` lists its steps and their modules.
`controls` pauses and throttles replication, and `space` deals with a secondary that is full.
"""
