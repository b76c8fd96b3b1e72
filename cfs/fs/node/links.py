"""Applies the setting `network.transport`, and reports which transport connections really use.

Every connection in a cluster ends at a node's port, so nodes report only incoming ones.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path

import trio

from cfs.core.api.links import GetLinks, Link, Links
from cfs.core.errors import Refused, Unavailable
from cfs.fs.node.configuration import FILE_NAME, Configuration, ConfigurationError
from cfs.net import smc, smc_diag
from cfs.net.handlers import Context
from cfs.net.log import LOG

REFRESH_S = 5.0
"""The maximum age of the totals in a heartbeat. Each refresh lists all SMC sockets."""


def uses_rdma(configuration: Configuration, directory: Path) -> bool:
    """Return whether RDMA is configured. Raises ConfigurationError if the kernel cannot do it."""
    if configuration.network.transport.lower() != "rdma":
        return False
    try:
        smc.require_support()
    except Refused as error:
        raise ConfigurationError(
            f'{directory / FILE_NAME} has transport = "rdma", but {error}, or set transport = "tcp"'
        ) from None
    return True


class LinkReporter:
    """Describes the connections to an SMC listener. `names` maps remote addresses to members."""

    def __init__(self, port: int, names: Callable[[], Mapping[tuple[str, int], str]]) -> None:
        self._port = port
        self._names = names
        self._totals: dict[str, int] = {}
        self._refresh_at = -math.inf

    def totals(self) -> dict[str, int]:
        """Return the recent number of connections for each transport; empty if unknown."""
        if trio.current_time() >= self._refresh_at:
            self._refresh_at = trio.current_time() + REFRESH_S
            try:
                counts = Counter(c.transport for c in self._incoming().values())
                self._totals = {"rdma": 0, **counts}
            except Unavailable as error:
                LOG.debug("links_unknown", error=str(error))
                self._totals = {}
        return self._totals

    def handle(self, _context: Context, _request: GetLinks, _payload: object) -> Links:
        """Serve `node.links`."""
        names = self._names()
        callers: defaultdict[tuple[str, str, str], list[str]] = defaultdict(list)
        for remote, (_, _, transport, reason) in self._incoming().items():
            address = remote[0].removeprefix("::ffff:")
            callers[address, transport, reason].append(names.get(remote, ""))
        links = (
            Link(
                address=address,
                members=tuple(sorted(set(members) - {""})),
                transport=transport,
                connections=len(members),
                reason=reason,
            )
            for (address, transport, reason), members in sorted(callers.items())
        )
        return Links(links=tuple(links))

    def _incoming(self) -> dict[tuple[str, int], smc_diag.SmcConnection]:
        try:
            return smc_diag.accepted(self._port)
        except OSError as error:
            raise Unavailable(
                f"the kernel does not list SMC sockets ({error}): run 'modprobe smc_diag' there"
            ) from None
