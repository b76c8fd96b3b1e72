"""Re-exports `open_files`, the function that opens a client, from its former import path."""

from cfs.fs.node.client_node import ClientNode, open_files

__all__ = ["ClientNode", "open_files"]
