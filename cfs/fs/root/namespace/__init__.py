"""Snapshots, quotas, clones and shards."""
