"""The fuse package."""
