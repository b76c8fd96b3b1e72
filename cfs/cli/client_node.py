"""The former location of `open_files`, kept for programs that import it from here."""

from cfs.fs.node.client_node import ClientNode, open_files

__all__ = ["ClientNode", "open_files"]
