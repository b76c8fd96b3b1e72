"""The process that serves the Node service, and registers it with the kubelet.

    python -m cfs.fs.csi.node.plugin SETTINGS_AS_JSON

It holds no identity and no FUSE connection, so pods do not notice when it ends.
"""

from __future__ import annotations

import sys
from pathlib import Path

import msgspec
import trio

from cfs.core.errors import CfsError, Refused
from cfs.fs.csi import driver, identity, methods
from cfs.fs.csi import messages as m
from cfs.fs.csi.node.publications import Publications
from cfs.fs.csi.node.service import NodeService
from cfs.fs.csi.node.state import NodeState
from cfs.net.grpc import server
from cfs.net.grpc.methods import serves
from cfs.net.log import LOG
from cfs.net.tasks import open_tasks


class PluginOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `cfs serve csi-node`."""

    endpoint: str
    state: str
    node: str
    driver: str
    version: str
    registration: str = ""
    ready_file: str = ""


async def register(settings: PluginOptions) -> None:
    """Answer the kubelet, which finds the socket, until cancelled. Raises Refused if it objects."""
    sender, verdicts = trio.open_memory_channel[m.RegistrationStatus](0)
    registered = trio.Event()

    async def notified(status: m.RegistrationStatus) -> m.Empty:
        await sender.send(status)
        return m.Empty()

    plugin = m.PluginInfo("CSIPlugin", settings.driver, settings.endpoint, ("1.0.0",))
    handlers = {
        **identity.constant(methods.GET_INFO, plugin),
        **serves(methods.NOTIFY_REGISTRATION_STATUS, notified),
    }
    async with open_tasks() as tasks:
        path = Path(settings.registration)
        await tasks.start(server.serve, path, handlers, lambda: not registered.is_set())
        async for status in verdicts:
            if not status.plugin_registered:
                raise Refused(f"the kubelet has refused the driver: {status.error}")
            registered.set()
            LOG.info("driver_registered", driver=settings.driver)
            if settings.ready_file:
                await trio.Path(settings.ready_file).touch()


def main(settings: PluginOptions) -> None:
    """Serve until SIGTERM or SIGINT."""
    LOG.print_without_structlog()
    service = NodeService(settings.node, Publications(NodeState(Path(settings.state))))
    handlers = {**identity.handlers(settings.driver, settings.version), **service.handlers()}
    registering = [lambda: register(settings)] if settings.registration else []
    trio.run(driver.run, Path(settings.endpoint), handlers, [service.keep_repaired, *registering])


if __name__ == "__main__":
    try:
        main(msgspec.json.decode(sys.argv[1], type=PluginOptions))
    except (CfsError, OSError) as error:
        sys.exit(f"cfs: {error}")
