"""Assembles a further S3 process of a gateway, for another core.

It is a client with a session of its own, under the gateway's certificate. It serves the connections
that the main process passes to it (`s3_supervisor`), and runs none of the gateway's workers.
"""

from __future__ import annotations

import dataclasses
import os
import socket
import zlib
from functools import partial
from pathlib import Path

import msgspec
import trio

from cfs.fs.gateway.s3.metering import Meter
from cfs.fs.metrics import s3 as s3_metrics
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.children import exit_with_main_process, keep_reporting
from cfs.fs.node.client_node import ClientNode
from cfs.fs.node.gateway_node import open_gateway
from cfs.fs.node.metrics import MonitoringHandler
from cfs.fs.node.process import configuration_of, run_until_signal
from cfs.fs.node.s3_service import Endpoint, serve_s3, with_certificate
from cfs.fs.node.s3_supervisor import Report
from cfs.net.http.passing import Passed
from cfs.net.http.relay import Relay
from cfs.net.http.service import Service


def run(
    directory: Path,
    endpoint: Endpoint,
    cache: CacheSettings,
    *,
    number: int,
    rates: int,
    relay: int,
    send_metrics: bool,
) -> None:
    """Run the process until SIGTERM.

    `rates` and `relay` are inherited descriptors: the volumes' limits, and the main process.
    """

    async def serve(nursery: trio.Nursery) -> None:
        node, meter = ClientNode(directory, cache=cache, is_child=True), Meter()
        node.process.metrics = ""
        node.collectors.append(partial(s3_metrics.show, meter=meter))
        monitoring = MonitoringHandler(node.process, node.show, node.health_error)

        def report(http: Service) -> bytes:
            page = monitoring.collect().export(process=str(number)) if send_metrics else b""
            return msgspec.msgpack.encode(
                Report(
                    is_healthy=not node.health_error(),
                    clients=http.clients(),
                    metrics=page and zlib.compress(page, 1),
                )
            )

        async with open_gateway(nursery, node, rates) as (own, volumes, stopped):
            passed = Passed(fileno=os.dup(0))
            passed.setblocking(False)
            main = Relay(socket.socket(fileno=relay))
            own.start_soon(main.run)
            await serve_s3(
                node.process,
                node.files,
                partial(Service.serve, sockets=[passed]),
                stopped,
                options=await with_certificate(node.process, own, endpoint),
                meter=meter,
                volumes=volumes,
                main=main,
                ready=lambda http, _access: own.start_soon(keep_reporting, partial(report, http)),
            )

    exit_with_main_process()
    configuration = configuration_of(directory)
    log = dataclasses.replace(configuration.log, file="")
    configuration = dataclasses.replace(configuration, log=log)
    run_until_signal(directory, serve, name="gateway", claim=False, configuration=configuration)
