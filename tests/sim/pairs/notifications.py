"""Subscribes the run's files to a webhook, and checks what its receiver gets.

Every file that is written after the subscription must be announced, whatever the other features
have done. No secondary site may send, and a removed target must stay removed.
"""

from __future__ import annotations

import json
import posixpath
from collections import defaultdict
from collections.abc import Callable
from functools import partial, partialmethod
from typing import Any, NamedTuple
from urllib.parse import unquote_plus

import trio

from cfs.core.api.notifications import Rule, SetRules
from cfs.core.api.volumes import split_path
from cfs.core.errors import Refused
from cfs.core.root import sites
from cfs.fs.root.notifications import signing
from cfs.fs.root.notifications.targets import TARGETS
from cfs.net.http import webhook
from tests.receiver import is_signed
from tests.sim.engine import CURRENT
from tests.sim.pairs import mishaps, steps
from tests.sim.pairs.rig import Rig
from tests.sim.pairs.site import Site

SECRET = signing.secret_of(bytes(32))
EVENTS = ("s3:ObjectCreated:*", "s3:ObjectRemoved:*")
PIPELINE, REMOVED = "pipeline", "removed"
ARRIVAL_S = 90.0
"""Longer than the longest pause between two attempts, with an election before it."""


class Received(NamedTuple):
    key: str
    name: str
    sequencer: str
    size: int | None


class Receivers:
    """Stands in for the receivers of all targets, whose names are the hosts of their URLs."""

    def __init__(self, rig: Rig) -> None:
        self.received: defaultdict[str, list[Received]] = defaultdict(list)
        self.down: set[str] = set()
        self.has_removed = False
        self._rig = rig
        webhook.Webhook.post = partialmethod(partial(self._post))

    def keys(self, target: str) -> set[str]:
        return {one.key for one in self.received[target]}

    async def until(self, condition: Callable[[], object], what: str) -> None:
        with trio.move_on_after(ARRIVAL_S):
            while not condition():  # noqa: ASYNC110 - polls the cluster
                await trio.sleep(0.25)
        self._rig.require(condition(), f"{what}: {await self._rig.primary.problems()}")

    async def _post(self, hook: Any, body: bytes, headers: Any) -> None:
        target, (record,) = hook._url.hostname, json.loads(body)["Records"]
        if sites.follows(CURRENT.get().node.root_server.replica.state):
            self._rig.trace.alarms.append("a secondary site has sent an event")
        assert is_signed(SECRET, dict(headers), body)
        await trio.sleep(0.01)
        if target in self.down:
            raise Refused("the webhook failed", cause="Connection refused")
        found = record["s3"]["object"]
        key, name = unquote_plus(found["key"]), record["eventName"]
        self.received[target].append(Received(key, name, found["sequencer"], found.get("size")))
        await trio.sleep(0.01)


async def add_target(site: Site, name: str, volume: str = "default") -> None:
    url = f"http://{name}/"
    await site.command("target_add", name=name, webhook_url=url, secret=SECRET, volumes=[volume])


async def set_rules(site: Site, path: str, *targets: str) -> None:
    """Send all events of a directory in its volume's root to targets."""
    attr = await site.client(lambda files: files.walk(path))
    rules = tuple(Rule(target=target, events=EVENTS) for target in targets)
    bucket = posixpath.basename(path)
    request = SetRules(volume=attr.volume, bucket=bucket, tree=attr.ino, rules=rules)
    await site.cluster.operator.call("root.set_rules", request)


async def subscribe(rig: Rig) -> bool:
    """Define the target and the rule, unless a recovery has left them in place."""
    rig.receivers = rig.receivers or Receivers(rig)
    for site in rig.sites:
        await add_target(site, PIPELINE, split_path(rig.oracle.top)[0] or "default")
    await set_rules(rig.primary, rig.oracle.top, PIPELINE)
    return True


async def announce(rig: Rig) -> bool:
    """Write a file while the receiver is down, and expect its event afterwards."""
    await subscribe(rig)
    key, receivers = f"{rig.new_name('d')}/{rig.new_name('f')}", rig.receivers
    receivers.down.add(PIPELINE)
    await steps.write_file(rig, f"{rig.oracle.top}/{key}", rig.oracle.new_blocks(1))
    await trio.sleep(1)
    receivers.down.clear()
    await receivers.until(lambda: key in receivers.keys(PIPELINE), f"no event for {key}")
    return True


async def remove_after_backup(rig: Rig) -> bool:
    async def remove(_rig: Rig) -> bool:
        await rig.primary.command("target_remove", name=REMOVED)
        rig.receivers.has_removed = True
        return True

    if rig.saved is not None or rig.is_held:
        return False
    await add_target(rig.primary, REMOVED)
    return await mishaps.restore_after(rig, remove) and await announce(rig)


def check(rig: Rig) -> None:
    if rig.receivers and rig.receivers.has_removed:
        server = rig.primary.cluster.root_server()
        names = [target.name for target in TARGETS.read(server.vault, server.replica.state)]
        rig.require(REMOVED not in names, f"{rig.primary.name} has a removed target again")
