"""The public Python API; `docs/python.md` is its manual. The names exported here are stable.

blocking      `connect` and `Client`: the API for ordinary programs
raw_file      an open file of a blocking client, as the `io` module needs it
streams       the buffers above a raw file, and flushing those that programs add
calls         a call to the background thread, which runs once whatever signals arrive
connection    the background thread of a blocking client, and its replacement after a fork
asynchronous  `connect_async` and `AsyncClient`: the same operations for trio programs
async_file    an open file of a trio client, and the modes of `open`
resolver      path resolution with the caller's permissions
records       results: `os.stat_result`, directory entries, snapshots
os_errors     translation of CFS errors to `OSError`
filesystem    the fsspec implementation behind `cfs://` URLs
moves         fsspec's `mv`, as renames
"""

from cfs.fs.api.async_file import AsyncFile
from cfs.fs.api.asynchronous import AsyncClient, connect_async
from cfs.fs.api.blocking import Client, connect
from cfs.fs.api.records import DirEntry, Snapshot
from cfs.fs.client.files import Files
from cfs.fs.node.client_node import open_files

__all__ = [
    "AsyncClient",
    "AsyncFile",
    "Client",
    "DirEntry",
    "Files",
    "Snapshot",
    "connect",
    "connect_async",
    "open_files",
]
