"""Carries the agent's reports to the root Raft leader, in a child process.

The agent has no identity of its own and uses that of a member on its machine. A node's directory
belongs to the user `cfs`, so root must not follow its contents. The child runs as the directory's
owner and exchanges lines of JSON with the agent: a `Report`, then an `Order` or an error string.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

import msgspec
import trio

from cfs.core import levels
from cfs.core.api.cluster import Role
from cfs.core.api.methods import BY_NAME, ROOT_ROLLOUT, ROOT_STATUS
from cfs.core.api.rollout import Order, Report
from cfs.core.api.root import GetStatus
from cfs.core.errors import CfsError, NotFound, Refused, Unavailable
from cfs.core.formats import UNREADABLE
from cfs.fs.membership.directory import NodeDirectory
from cfs.fs.node import logs
from cfs.fs.node.configuration import LogSection
from cfs.fs.node.process import Process
from cfs.fs.upgrade.programs import module_command
from cfs.net.tasks import open_tasks

ROLES = (Role.META, Role.STORAGE, Role.GATEWAY, Role.CLIENT)
"""The roles whose certificate the upgrade agent can use, in order of preference."""
CALL_S = 5.0
EXCHANGE_S = 30.0
LINE_BYTES_MAX = 1 << 16


class Relay:
    """The upgrade agent's pipe to the child process that talks to the cluster for it.

    It starts the child when needed.
    """

    def __init__(self, base: Path) -> None:
        self._base = base
        self._child: trio.Process | None = None
        self._identity: tuple[Path, int, int] | None = None

    async def exchange(self, report: Report) -> Order:
        """Send a report to the root Raft leader and return its order. Raises CfsError, OSError."""
        child = await self._connect()
        assert child.stdio is not None
        try:
            with trio.fail_after(EXCHANGE_S):
                await child.stdio.send_all(msgspec.json.encode(report) + b"\n")
                line = await _read_line(child.stdio)
            reply: Order | str = msgspec.json.decode(line, type=Order | str)
        except (trio.TooSlowError, trio.BrokenResourceError, *UNREADABLE) as error:
            await self._stop()
            raise Unavailable(f"the relay process failed: {error!r}") from None
        if isinstance(reply, str):
            raise Unavailable(reply)
        return reply

    async def _connect(self) -> trio.Process:
        directory, uid, gid = identity = _choose_identity(self._base)
        if identity != self._identity:  # a role was added, or its first start changed the owner
            await self._stop()
        if self._child is None:
            self._identity = identity
            self._child = await trio.lowlevel.open_process(
                [*module_command(__name__), str(directory)],
                cwd="/",
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                user=uid,
                group=gid,
                extra_groups=(),
            )
        return self._child

    async def _stop(self) -> None:
        child, self._child = self._child, None
        if child is not None and child.stdio is not None:
            child.kill()
            await child.stdio.aclose()
            await child.wait()


def _choose_identity(base: Path) -> tuple[Path, int, int]:
    """Return the directory whose certificate the upgrade agent uses, with its uid and gid."""
    for role in ROLES:
        if NodeDirectory(base / role).exists():
            status = (base / role).stat()
            return base / role, status.st_uid, status.st_gid
    raise NotFound(f"{base} holds no node, gateway or client: run cfs node join first")


async def _read_line(stream: trio.abc.ReceiveStream) -> bytes:
    """Read one message, of which the peer sends one at a time; incomplete at the stream's end."""
    line = b""
    while not line.endswith(b"\n") and len(line) < LINE_BYTES_MAX:
        if not (data := await stream.receive_some(LINE_BYTES_MAX)):
            break
        line += data
    return line


# --- the child


async def _serve(directory: Path) -> None:
    """Relay the upgrade agent's reports to the cluster, and the replies, until its pipe closes."""
    agent = trio.StapledStream(trio.lowlevel.FdStream(1), trio.lowlevel.FdStream(0))
    while line := await _read_line(agent):
        try:
            process = Process(directory)  # rereads the map and certificate that the member renews
            async with open_tasks() as tasks:
                await tasks.start(process.pool.run)
                await _require_support(process)
                while line:
                    report = _with_roles(msgspec.json.decode(line, type=Report), directory.parent)
                    order = await process.leader.call(ROOT_ROLLOUT, report, timeout_s=CALL_S)
                    await agent.send_all(msgspec.json.encode(order) + b"\n")
                    line = await _read_line(agent)
                tasks.cancel_scope.cancel()
        except (CfsError, OSError) as error:
            await agent.send_all(msgspec.json.encode(str(error)) + b"\n")


async def _require_support(process: Process) -> None:
    """Raise Refused unless the cluster accepts upgrade reports from this machine.

    A node would otherwise close the connection on the call.
    """
    if process.member.role not in BY_NAME["root.rollout"].callers:
        raise Refused(f"a {process.member.role} takes no part in rollouts: upgrade it by hand")
    subject = getattr(process.transport, "subject", None)
    if subject is not None and subject.scope.tenant:
        raise Refused("a tenant takes no part in rollouts: upgrade it by hand")
    if process.view.map.level >= levels.ROLLOUTS:
        return
    status = await process.leader.call(ROOT_STATUS, GetStatus(), timeout_s=CALL_S)
    for node in status.nodes:
        if node.role == Role.META and node.heartbeat and node.heartbeat.newest < levels.ROLLOUTS:
            raise Refused(f"metadata node {node.name} predates rollouts: upgrade it by hand")


def _with_roles(report: Report, base: Path) -> Report:
    nodes = []
    for role in (Role.META, Role.STORAGE):
        with contextlib.suppress(NotFound, PermissionError):  # the plan names a missing node
            nodes.append(NodeDirectory(base / role).membership().node_id)
    return msgspec.structs.replace(
        report,
        nodes=tuple(nodes),
        gateway=(base / Role.GATEWAY).exists(),
        mounts=(base / Role.CLIENT).exists(),
    )


if __name__ == "__main__":
    logs.configure(LogSection(level="error"))
    trio.run(_serve, Path(sys.argv[1]))
