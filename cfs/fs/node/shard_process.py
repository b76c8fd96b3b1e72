"""Assembles a shard process: a further Raft host of a metadata node, for another core.

It serves shards exactly as the main process does, under the same certificate, but never holds the
root group. It reports its metrics to the main process (`shard_supervisor`).
"""

from __future__ import annotations

import dataclasses
import zlib
from pathlib import Path

import trio

from cfs.fs.membership.process_directory import ProcessDirectory
from cfs.fs.node.children import keep_reporting
from cfs.fs.node.configuration import Configuration, MetricsSection
from cfs.fs.node.meta_node import MetaNode
from cfs.fs.node.metrics import MonitoringHandler
from cfs.fs.node.ports import SystemPorts
from cfs.net.supervision import keep_running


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
        self._send_metrics = send_metrics
        super().__init__(directory, ports=ports)

    def _start_node_services(self, nursery: trio.Nursery) -> None:
        nursery.start_soon(keep_running, self.process.renew)
        if self._send_metrics:
            nursery.start_soon(keep_running, self._report_metrics)

    async def _report_metrics(self) -> None:
        handler = MonitoringHandler(self.process, self._show, str)
        number = self.process.member.name.rpartition("/")[2]
        await keep_reporting(lambda: zlib.compress(handler.collect().export(process=number), 1))


def _configuration(node: Configuration, node_directory: ProcessDirectory) -> Configuration:
    """Return a node's configuration with a separate log file and no metrics address."""
    log = node.log
    if log.file:
        path = node_directory.main.path / log.file
        number = node_directory.node().name.rpartition("/")[2]
        log = dataclasses.replace(log, file=str(path.with_stem(f"{path.stem}-process{number}")))
    return dataclasses.replace(node, log=log, metrics=MetricsSection())
