"""Keeps a node's identity in one CFS volume in step with the Secret and with its cluster.

An identity is obsolete if the token names another cluster, or if the cluster has revoked it. It is
given up only once the token has yielded another, so a wrong or revoked token ends no mount.
"""

from __future__ import annotations

import contextlib
import enum
import shutil
import threading
import time
from pathlib import Path

from cfs.core.errors import CfsError
from cfs.fs.csi.node import errands
from cfs.fs.csi.node.state import Lock, VolumeState
from cfs.fs.disk.whole import make_directory, move_directory
from cfs.fs.gateway.fuse.loss_queries import LOST_FOUND
from cfs.fs.gateway.unstored_query import query_unstored
from cfs.net.log import LOG

CHECK_S = 20.0
"""How often a running daemon is asked whether the cluster still admits it."""
ENROL_S = 150.0
ENROL_AGAIN_S = 3600.0
"""The least time between replacements without evidence, each of which revokes a certificate."""
BAD_TOKEN = 2
"""The exit status of `enrolment` if it cannot read the token, and so knows nothing."""


class Doubt(enum.StrEnum):
    """The evidence against an identity of the token's cluster."""

    NONE = "none"
    REFUSED = "refused"
    """A daemon may have been turned away, so the cluster is asked."""
    UNUSABLE = "unusable"
    """No daemon starts with it. The servers may all have moved, for example."""


class Credentials:
    """One host's view of that identity. One thread calls its methods."""

    def __init__(self, volume: VolumeState, token_file: str, node: str) -> None:
        self._volume, self._token_file, self._node = volume, token_file, node
        self._check: threading.Thread | None = None
        self._check_at = self._enrol_again_at = 0.0
        self._token: bytes | None = None
        """The token at the start of the last check."""
        self._is_conclusive = False
        """Whether the identity has been compared with that token."""
        self.is_checked = False
        """Whether any check has ended."""
        self.is_obsolete = False
        """Whether a successor is ready, for which the daemon must end."""
        self.problem = ""
        """Why an identity that seems obsolete has no successor."""

    def watch(self) -> None:
        """Start a check in the background if one is due; call this while a daemon runs."""
        if self.is_obsolete or (self._check is not None and self._check.is_alive()):
            return
        if (token := self._read_token()) != self._token:
            self._token, self._is_conclusive = token, False
        elif time.monotonic() < self._check_at:
            return
        self._check = threading.Thread(target=self._run_check, daemon=True)
        self._check.start()

    def forget(self) -> None:
        """Discard the last verdict, because another host may act on a newer token."""
        self._token, self.is_checked, self.is_obsolete, self.problem = None, False, False, ""

    def provide(self, *, has_failed: bool) -> None:
        """Put a current identity into the client directory, which no daemon may be using.

        `has_failed` says that the last daemon did not start. Raises CfsError, OSError.
        """
        if self._check is not None:
            self._check.join()
        volume, self._token = self._volume, self._read_token()
        doubt = Doubt.REFUSED if has_failed else Doubt.NONE
        if has_failed and time.monotonic() >= self._enrol_again_at:
            doubt = Doubt.UNUSABLE
        self.is_obsolete = self._is_conclusive = False
        with volume.wait_for(Lock.IDENTITIES):
            if self._prepare(doubt):
                _keep_lost_files(volume)
                with contextlib.suppress(FileNotFoundError):
                    shutil.rmtree(volume.former)
                with contextlib.suppress(FileNotFoundError):
                    move_directory(volume.client, volume.former)
                move_directory(volume.successor, volume.client)
        if doubt == Doubt.UNUSABLE:
            self._enrol_again_at = time.monotonic() + ENROL_AGAIN_S
        self.is_checked, self._is_conclusive, self.problem = True, True, ""
        self._check_at = time.monotonic() + CHECK_S

    def _run_check(self) -> None:
        try:
            report = query_unstored(self._volume.client)
            is_refused = report is not None and report.refused
            if is_refused or not self._is_conclusive:
                with self._volume.wait_for(Lock.IDENTITIES):
                    self.is_obsolete = self._prepare(Doubt.REFUSED if is_refused else Doubt.NONE)
            self._is_conclusive, self.problem = True, ""
        except (CfsError, OSError) as error:
            LOG.error("identity_not_replaced", volume=self._volume.name, error=str(error))
            is_bad_token = isinstance(error, errands.ErrandFailed) and error.status == BAD_TOKEN
            self.problem = "" if is_bad_token else str(error)
        finally:
            self.is_checked, self._check_at = True, time.monotonic() + CHECK_S

    def _prepare(self, doubt: Doubt) -> bool:
        """Return whether the identity has a successor."""
        words = (self._token_file, str(self._volume.path), self._node, doubt)
        errands.run("enrolment", *words, timeout_s=ENROL_S)
        return self._volume.successor.exists()

    def _read_token(self) -> bytes:
        with contextlib.suppress(OSError):
            return Path(self._token_file).read_bytes()
        return b""


def _keep_lost_files(volume: VolumeState) -> None:
    """Move the archives of lost files out of a client directory that is about to be replaced.

    Raises OSError if they cannot be listed, because that directory is deleted later.
    """
    saved = volume.client / LOST_FOUND
    try:
        archives = list(saved.iterdir())
    except FileNotFoundError:
        return
    if archives:
        make_directory(kept := volume.path / LOST_FOUND)
        move_directory(saved, target := kept / max(archives).stem)
        LOG.warning("lost_files_moved", volume=volume.name, path=str(target))
