"""Runs winbindd beside a gateway's Samba, and asks it about the domain; a `trustees.Directory`.

Its state is discarded with Samba's. The machine account comes from the cluster at each start.

A new winbindd that finds no controller blocks smbd for minutes. So Samba serves only the local
users until one answers, and then gains the domain without a restart.
"""

from __future__ import annotations

import math
import re
import subprocess
import sys
from collections.abc import Collection, Mapping
from pathlib import Path

import trio
from msgspec.structs import replace

from cfs.core.api.smb import Table
from cfs.core.api.smb_domain import Domain, DomainReport
from cfs.fs.gateway.smb import watchdog
from cfs.fs.gateway.smb.configuration import Configuration
from cfs.net.log import LOG

WINBINDD = "/usr/sbin/winbindd"
CHECK_S = 5.0
"""The interval at which the serving gateway tests its connection to a controller."""
FAILURES_MIN = 2
"""How many tests must fail in a row. The first one after a controller's restart does."""
PING_S = 15.0
SEARCH_S = 8.0
"""How long to look for a controller before winbindd starts. It delays a failover without one."""
LOOKUP_S = 3.0
"""How long a change of permissions waits for the domain, before it assumes the least access."""
START_S = 20.0
STOP_S = 10.0
RESTART_S = 2.0
CACHE_S = 60.0
CACHE_MAX = 10_000
UNKNOWN_MAX = 16
_PACKAGES = {"winbind": "sbin/winbindd", "libnss-winbind": "lib/*/libnss_winbind.so.2"}
_USER, _GROUPS = "1", {"2", "4"}
"""The types that `wbinfo` prints for a user, and for global and domain-local groups."""


class Winbind:
    """One winbindd. The caller serializes `prepare`, `start`, `revive` and `stop`."""

    def __init__(self, configuration: Configuration) -> None:
        self._configuration = configuration
        self._process: trio.Process | None = None
        self._device: int | None = None
        """The FUSE connection for the watchdog, while Samba serves a member's shares."""
        self._found = False
        self._started = -math.inf
        self._missing = _missing_packages()
        self._failures = 0
        self._answers: dict[tuple[str, ...], tuple[float, str | None]] = {}
        self.report = DomainReport()

    @property
    def online(self) -> bool:
        """Whether winbindd was started."""
        return self._process is not None

    @property
    def may_start(self) -> bool:
        """Whether winbindd is wanted, does not run yet, and would find a controller."""
        return self._device is not None and self._found and not self.online

    def usable(self, domain: Domain | None) -> Domain | None:
        """Return the membership to give Samba. Without the packages, it serves the local users."""
        return replace(domain, secrets=b"") if domain and self._missing else domain

    async def prepare(self, device: int) -> None:
        """Look for a controller. If there is none, `check` keeps looking."""
        self._found = await self._search()
        self._device = device

    async def start(self) -> None:
        """Start winbindd, and wait a while for it to answer."""
        configuration, device = self._configuration, self._device
        assert device is not None
        if self._process is not None and self._process.stdin is not None:
            await self._process.stdin.aclose()  # it has exited
        self._started = trio.current_time()
        self._process = process = await trio.lowlevel.open_process(
            [
                *(sys.executable, "-I", "-S", watchdog.__file__, str(device), WINBINDD),
                *("--foreground", "--no-process-group", "--debug-stdout"),
                f"--configfile={configuration.file}",
            ],
            stdin=subprocess.PIPE,
            env=configuration.environment(resolves=True),
            cwd="/",
            pass_fds=[device],
            start_new_session=True,
        )
        with trio.move_on_after(START_S):
            while process.poll() is None:
                if not (await self._wbinfo(PING_S, "--ping"))[0]:
                    return
                await trio.sleep(0.1)

    async def revive(self) -> None:
        """Start winbindd again if it has exited. Samba's clients stay connected."""
        exited = self._process is not None and self._process.poll() is not None
        if exited and trio.current_time() > self._started + RESTART_S:
            LOG.warning("winbind_exited")
            await self.start()

    async def stop(self) -> None:
        """Kill winbindd, even if the caller is cancelled."""
        process, self._process, self._device = self._process, None, None
        self._answers.clear()
        if self.report.controller:
            self.report = DomainReport()
        if process is not None:
            assert process.stdin is not None
            with trio.move_on_after(STOP_S, shield=True):
                await process.stdin.aclose()
                await process.wait()

    async def check(self, table: Table) -> None:
        """Update `report`."""
        domain, process = table.domain, self._process
        if self._missing:
            self._missing = _missing_packages()
        if domain is not None and domain.joined and self._missing:
            install = " ".join(self._missing)
            error = (
                f"packages are missing; run systemctl mask winbind, then apt-get install {install}"
            )
            self.report = DomainReport(error=error)
        elif domain is None or not domain.joined or self._device is None:
            self.report, self._failures = DomainReport(), 0
        elif process is None:
            self._found = self._found or await self._search()
            self.report = DomainReport(error="" if self._found else _unreachable(domain))
        else:
            failed, text = await self._wbinfo(PING_S, "--ping-dc")
            self._failures = self._failures + 1 if failed and process is self._process else 0
            if found := re.search(r'connection to "(.*)" succeeded', text):
                self.report = DomainReport(controller=found[1], unknown=await self._unknown(table))
            elif self._failures >= FAILURES_MIN:
                self.report = DomainReport(error=await self._explain(text, domain))

    async def are_users(self, sids: Collection[str]) -> Mapping[str, bool]:
        answer = await self._ask("--lookup-sids", ",".join(sorted(sids))) or ""
        rows = re.findall(r"^(S-[\d-]+) -> .* (\d+)$", answer, re.MULTILINE)
        return {
            sid: kind == _USER for sid, kind in rows if sid in sids and kind in {_USER, *_GROUPS}
        }

    async def groups_of(self, sid: str) -> Collection[str] | None:
        answer = await self._ask("--user-sids", sid)
        return None if answer is None else re.findall(r"^S-[\d-]+$", answer, re.MULTILINE)

    async def _explain(self, output: str, domain: Domain) -> str:
        if "WINBIND_NOT_AVAILABLE" in output:
            return "winbindd does not run; see the gateway's log"
        # winbindd takes a controller that refuses the machine account for one that is down.
        if await self._search():
            return (
                f"{domain.realm} rejects the machine account {domain.computer}; "
                "if that lasts, check the gateway's clock, or run cfs smb domain join again"
            )
        return _unreachable(domain)

    async def _unknown(self, table: Table) -> tuple[str, ...]:
        names = {name for share in table.shares for name in share.names}
        accounts = sorted(name for name in names if "\\" in name)
        unknown = [name for name in accounts if await self._ask("--name-to-sid", name) is None]
        if unknown and (await self._wbinfo(PING_S, "--ping-dc"))[0]:  # an outage looks alike
            return ()
        return tuple(unknown[:UNKNOWN_MAX])

    async def _ask(self, *arguments: str) -> str | None:
        """Return the output of a lookup, or None if it fails. Either is cached."""
        if self._process is None:
            return None
        expires, answer = self._answers.get(arguments, (-math.inf, None))
        if trio.current_time() >= expires:
            failed, text = await self._wbinfo(LOOKUP_S, *arguments)
            answer = None if failed else text
            if len(self._answers) >= CACHE_MAX:
                self._answers.clear()
            lasts_s = 2 * CHECK_S if failed else CACHE_S
            self._answers[arguments] = trio.current_time() + lasts_s, answer
        return answer

    async def _search(self) -> bool:
        option = f"--configfile={self._configuration.file}"
        return not (await self._run(SEARCH_S, "net", option, "ads", "lookup"))[0]

    async def _wbinfo(self, timeout_s: float, *arguments: str) -> tuple[bool, str]:
        return await self._run(timeout_s, "wbinfo", *arguments)

    async def _run(self, timeout_s: float, *command: str) -> tuple[bool, str]:
        """Return whether a program failed, and its output."""
        with trio.move_on_after(timeout_s):
            done = await trio.run_process(
                command,
                stdin=subprocess.DEVNULL,
                check=False,
                cwd="/",
                env=self._configuration.environment(resolves=True),
                capture_stdout=True,
                stderr=subprocess.STDOUT,
            )
            return bool(done.returncode), done.stdout.decode(errors="replace")
        return True, ""


def _missing_packages() -> list[str]:
    return [name for name, file in _PACKAGES.items() if not any(Path("/usr").glob(file))]


def _unreachable(domain: Domain) -> str:
    return f"no controller of {domain.realm} answers; check them, and the gateway's DNS and clock"
