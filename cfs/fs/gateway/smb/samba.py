"""Controls one private Samba instance through its own programs."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Collection
from ipaddress import ip_address
from pathlib import Path

import msgspec
import trio

from cfs.core.api.smb import Table, share_key
from cfs.core.errors import CfsError, Refused
from cfs.fs.gateway.smb import watchdog
from cfs.fs.gateway.smb.configuration import Configuration
from cfs.fs.gateway.smb.domain.winbind import Winbind
from cfs.fs.gateway.smb.permissions.trustees import local_sid
from cfs.net import listening

SMBD = "/usr/sbin/smbd"
START_S = 60.0
TOOL_S = 20.0
"""The timeout for Samba's control programs."""
_ASSERTED_IDENTITIES = ("S-1-18-1", "S-1-18-2")
"""A Kerberos ticket has one of these SIDs, which a controller with Samba 4.17 calls invalid.

winbindd would then map none of the ticket's groups, so the SIDs are cached as having no id.
"""
_UNMAPPED = ("-1:N", "+520w")
"""The value and the lifetime of such an entry in Samba's cache."""
STOP_S = 10.0
"""How long to wait for killed processes, which may be inside a request to the mount."""
_PACKAGES = {
    "samba": "sbin/smbd",
    "samba-vfs-modules": "lib/*/samba/vfs/shadow_copy2.so",
    "libnss-wrapper": "lib/*/libnss_wrapper.so",
}
"""A file below /usr from each Debian package that the gateway needs."""


class SambaError(CfsError):
    """Samba could not be started or controlled."""

    exit_code = 3


def check_machine() -> None:
    """Raise Refused unless this process can run Samba."""
    if os.geteuid():
        raise Refused("SMB needs root, because Samba acts as each of its users; use sudo")
    if missing := [name for name, file in _PACKAGES.items() if not any(Path("/usr").glob(file))]:
        raise Refused(
            "SMB needs packages that are not installed: run 'systemctl mask smbd nmbd', "
            f"then 'apt-get install {' '.join(missing)}'"
        )


def bind(host: str, port: int) -> socket.socket:
    """Return a socket that listens at an address, or at all for "". Raises SambaError."""
    try:
        return listening.listen(listening.addresses_of(host, port)[-1], dual_stack=not host)
    except OSError as error:
        raise SambaError(
            f"cannot listen for SMB at {host}:{port}: {os.strerror(error.errno or 0)}; stop "
            "any other SMB server ('systemctl mask --now smbd') or choose another address"
        ) from None


class _ServerId(msgspec.Struct):
    pid: str


class _Row(msgspec.Struct):
    """A session or a tree connection, as `smbstatus --json` prints it."""

    server_id: _ServerId
    uid: int = -1
    hostname: str = ""
    service: str = ""


class Samba:
    """One smbd and its helpers. The caller serializes `start`, `apply` and `stop`."""

    def __init__(self, configuration: Configuration, cluster_id: bytes) -> None:
        self._configuration = configuration
        self._sid = local_sid(cluster_id)
        self.winbind = Winbind(configuration)
        self._process: trio.Process | None = None
        self._table = Table()
        self._macs = True

    @property
    def running(self) -> bool:
        """Whether Samba was started and has not exited."""
        return self._process is not None and self._process.poll() is None

    def can_apply(self, table: Table) -> bool:
        """Return whether Samba runs, and needs no restart to serve a table."""
        return self.running and table.domain == self._table.domain

    async def start(self, table: Table, device: int, *, macs: bool = True) -> None:
        """Start Samba, and return when it accepts connections. Raises SambaError, OSError.

        `device` is the FUSE connection of the mount, which the watchdog keeps open. `macs` loads
        the `fruit` module.
        """
        configuration = self._configuration
        await self.stop()
        # smbd sets SO_REUSEPORT, so it would share the port with another instance.
        bind(configuration.host, configuration.port).close()
        configuration.create()
        configuration.write(table, macs=macs, online=False)
        self._table, self._macs = table, macs
        if secrets := table.domain.secrets if table.domain else b"":
            await self._execute(
                ["tdbrestore", f"{configuration.home}/private/secrets.tdb"], secrets
            )
        await self._run("net", "setlocalsid", self._sid)  # users keep their SIDs at a failover
        if secrets:
            for sid in _ASSERTED_IDENTITIES:
                await self._run("net", "cache", "add", "--", f"IDMAP/SID2XID/{sid}", *_UNMAPPED)
            await self.winbind.prepare(device)
            await self._enter_domain()
        command = [
            sys.executable,
            "-I",
            "-S",
            watchdog.__file__,
            str(device),
            SMBD,
            "--foreground",
            "--no-process-group",
            "--debug-stdout",
            f"--configfile={configuration.file}",
        ]
        self._process = await trio.lowlevel.open_process(
            command,
            stdin=subprocess.PIPE,
            env=configuration.environment(),
            cwd="/",
            pass_fds=[device],
            start_new_session=True,
        )
        host = configuration.host or "127.0.0.1"
        with trio.move_on_after(START_S):
            while self.running:
                with contextlib.suppress(OSError):
                    async with await trio.open_tcp_stream(host, configuration.port):
                        return
                await trio.sleep(0.1)
        await self.stop()
        raise SambaError("smbd did not start; see its messages in the gateway's output")

    async def stop(self) -> None:
        """Kill all of Samba's processes, even if the caller is cancelled."""
        process, self._process = self._process, None
        if process is not None:
            assert process.stdin is not None
            with trio.move_on_after(STOP_S, shield=True):
                await process.stdin.aclose()
                await process.wait()
        await self.winbind.stop()

    async def apply(self, table: Table) -> None:
        """Reload Samba's shares and users, and disconnect clients of changed or removed ones."""
        if await self._enter_domain():
            await self._run("smbcontrol", "smbd", "reload-config")
        await self.winbind.revive()
        if table == self._table:
            return
        self._configuration.write(table, macs=self._macs, online=self.winbind.online)
        await self._run("smbcontrol", "smbd", "reload-config")
        if uids := {user.uid for user in set(self._table.users) - set(table.users)}:
            _terminate([row for row in await self._sessions() if row.uid in uids])
        if names := {
            share_key(share.name) for share in set(self._table.shares) - set(table.shares)
        }:
            trees = await self._status("--shares", "tcons")
            _terminate([row for row in trees if share_key(row.service) in names])
        self._table = table

    async def disconnect(self, peers: Collection[tuple[str, int]]) -> None:
        """End the connections from these IP addresses and ports, which releases their locks."""
        if names := {f"ipv{ip_address(host).version}:{host}:{port}" for host, port in peers}:
            _terminate([row for row in await self._sessions() if row.hostname in names])

    async def _enter_domain(self) -> bool:
        """Start to serve the domain's users if a controller has just been found."""
        if not self.winbind.may_start:
            return False
        self._configuration.write(self._table, macs=self._macs, online=True)
        await self.winbind.start()
        return True

    async def _sessions(self) -> list[_Row]:
        return await self._status("--processes", "sessions")

    async def _status(self, option: str, section: str) -> list[_Row]:
        output = await self._run("smbstatus", "--json", "--numeric", option)
        try:
            rows = msgspec.json.decode(output).get(section, {})
            return list(msgspec.convert(rows, dict[str, _Row]).values())
        except msgspec.MsgspecError as error:
            raise SambaError(f"cannot read the output of smbstatus: {error}") from None

    async def _run(self, program: str, *arguments: str) -> bytes:
        option = f"--configfile={self._configuration.file}"
        return await self._execute([program, option, *arguments])

    async def _execute(self, command: list[str], stdin: bytes = b"") -> bytes:
        configuration, program = self._configuration, command[0]
        with trio.move_on_after(TOOL_S):
            result = await trio.run_process(
                command,
                stdin=stdin,
                check=False,
                cwd="/",
                env=configuration.environment(),
                capture_stdout=True,
                capture_stderr=True,
            )
            if result.returncode:
                message = " ".join(result.stderr.decode(errors="replace").split())
                raise SambaError(f"{program} exited with status {result.returncode}: {message}")
            return result.stdout
        raise SambaError(f"{program} did not finish within {TOOL_S:.0f} s")


def _terminate(rows: list[_Row]) -> None:
    for pid in {int(row.server_id.pid) for row in rows}:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
