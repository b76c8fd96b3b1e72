"""The request with which `cfs admin drill` makes a node fail; see `cfs.fs.node.crash`."""

from __future__ import annotations

import msgspec

OUTAGE_S_MAX = 300
"""The longest outage that a node agrees to simulate in a failure drill.

It is half of the default time until the node's data is rebuilt.
"""


class Crash(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """Stop responding for `outage_s` seconds, then restart without a shutdown. Raises Refused.

    `started_ms` is the start time in the node's heartbeat. It ties the request to one process, so
    that a delayed or repeated request cannot crash the node a second time.
    """

    started_ms: int
    outage_s: int
