"""Assembles a shard process: a further Raft host of a metadata node, for another core.

It serves shards exactly as the main process does, under the same certificate, but never holds the
root group. Its standard input is a socket to the main process (`shard_supervisor`). It sends its
metrics there, and exits at once when the socket closes.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import socket
import threading
import zlib
from pathlib import Path

import trio

from cfs.core.errors import CfsError
from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.node.configuration import Configuration, MetricsSection
from cfs.fs.node.meta_node import MetaNode
from cfs.fs.node.metrics import MonitoringHandler
from cfs.fs.node.ports import SystemPorts
from cfs.net.periodic import run_periodically
from cfs.net.supervision import keep_running
from cfs.net.workers import Worker

CERTIFICATE_POLL_S = 1.0
METRICS_PERIOD_S = 2.0


class ShardPorts(SystemPorts):
    """The machine resources of a shard process: the node's configuration, and its own directory."""

    def __init__(self, node_directory: ProcessDirectory) -> None:
        super().__init__(node_directory.main.path)
        self.configuration = _configuration(self.configuration, node_directory)
        self.directory, self.node_directory = node_directory.path, node_directory


class ShardProcess(MetaNode):
    """A shard process of the metadata node in `directory`."""

    IS_MAIN = False

    def __init__(self, directory: Path, ports: ShardPorts, *, send_metrics: bool) -> None:
        self._identity = ports.node_directory.identity()  # read first, so that no renewal is missed
        self._send_metrics = send_metrics
        super().__init__(directory, ports=ports)

    def _start_node_services(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(keep_running, self._follow_certificate)
        if self._send_metrics:
            nursery.start_soon(keep_running, self._report_metrics)

    async def _follow_certificate(self) -> None:
        """Adopt each certificate and CA bundle that the main process stores."""
        process = self.process

        async def step() -> None:
            old, new = self._identity, await process.threads.run(process.node_directory.identity)
            if (new.certificate, new.ca_bundle) != (old.certificate, old.ca_bundle):
                process.transport.reload(new)
                self._identity = new

        await run_periodically(
            step,
            CERTIFICATE_POLL_S,
            tolerate=(CfsError, OSError),
            worker=Worker("certificate"),
            failure_event="certificate_not_reloaded",
        )

    async def _report_metrics(self) -> None:
        handler = MonitoringHandler(self.process, self._show, str)
        number = self.process.member.name.rpartition("/")[2]
        with socket.socket(fileno=os.dup(0)) as main:

            async def step() -> None:
                page = handler.collect().export(process=number)
                main.send(zlib.compress(page, 1), socket.MSG_DONTWAIT)

            await run_periodically(
                step,
                METRICS_PERIOD_S,
                tolerate=(OSError,),
                worker=Worker("metrics"),
                failure_event="metrics_not_sent",
            )


def exit_with_main_process() -> None:
    """End this process as soon as the main process dies, so that a node fails as a whole."""

    def watch() -> None:
        with contextlib.suppress(OSError):
            os.read(0, 1)
        os._exit(1)

    threading.Thread(target=watch, name="main-process-watch", daemon=True).start()


def _configuration(node: Configuration, node_directory: ProcessDirectory) -> Configuration:
    """Return a node's configuration with a separate log file and no metrics address."""
    log = node.log
    if log.file:
        path = node_directory.main.path / log.file
        number = node_directory.node().name.rpartition("/")[2]
        log = dataclasses.replace(log, file=str(path.with_stem(f"{path.stem}-process{number}")))
    return dataclasses.replace(node, log=log, metrics=MetricsSection())
