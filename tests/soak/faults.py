"""Injects one brief fault at a time, and waits after each until the cluster has recovered.

The machines a, d, f, t and x are never killed, so that their processes live long enough to leak.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Callable
from typing import Any

from tests.chaos.cluster import NO_ANSWER, SERVERS
from tests.chaos.run import HEAL_S
from tests.chaos.scenarios import Nemesis, client_once, cut_once, kill_once, power_once, stop_once
from tests.soak.deployment import GATEWAYS, Deployment
from tests.soak.results import Soak

REST_S = 25.0
POLL_S = 3.0


def gateway_killed(nemesis: Nemesis) -> None:
    """Kill a gateway and its children, as systemd does when the main process dies."""
    name = GATEWAYS[-1]
    nemesis.counts["gateways killed"] += 1
    nemesis.cluster.services[f"{name} gateway"].expect_end()
    nemesis.cluster.held.add(name)
    for pid in nemesis.wires.pids(name):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    nemesis.cluster.services[f"{name} gateway"].kill()
    nemesis.sleep(nemesis.length(1.0, 12.0))
    nemesis.cluster.held.discard(name)


def gateway_cut(nemesis: Nemesis) -> None:
    _cut(nemesis, nemesis.rng.choice(GATEWAYS), "gateway links down")


def site_cut(nemesis: Nemesis) -> None:
    _cut(nemesis, "x", "site links down")


def _cut(nemesis: Nemesis, machine: str, counter: str) -> None:
    nemesis.counts[counter] += 1
    nemesis.wires.link(machine, up=False)
    nemesis.sleep(nemesis.length(5.0, 15.0))
    nemesis.wires.link(machine, up=True)


FAULTS = (
    *(cut_once, stop_once, kill_once, power_once, client_once),
    *(gateway_killed, gateway_cut, site_cut),
)


class Faults:
    """A scenario for `run_scenario` that continues its sequence of faults in every round."""

    def __init__(self, soak: Soak, cluster: Deployment, seed: int) -> None:
        self._soak, self._cluster = soak, cluster
        rng = random.Random(seed)
        self._order = (f for _ in itertools.count() for f in rng.sample(FAULTS, len(FAULTS)))

    def __call__(self, nemesis: Nemesis) -> None:
        nemesis.killable = nemesis.cluster.servers[1:]
        nemesis.killable_clients = nemesis.cluster.clients[1:]
        nemesis.sleep(REST_S / 2)
        for _ in nemesis.rounds(rest_s=REST_S):
            self._inject(nemesis, next(self._order))

    def revert(self) -> None:
        """End whatever fault a failed round has left."""
        self._cluster.held.clear()
        for machine in self._cluster.machines:
            self._cluster.wires.link(machine, up=True)
        for server in self._cluster.servers:
            server.signal(signal.SIGCONT)
        for client in self._cluster.clients:
            if not (client.ready.is_set() and client.process.alive):
                client.kill()
                client.start()

    def _inject(self, nemesis: Nemesis, fault: Callable[[Nemesis], None]) -> None:
        soak = self._soak
        before, start = Counter(nemesis.counts), soak.now()
        soak.disturbed_until = math.inf
        try:
            fault(nemesis)
            done = nemesis.counts - before
            name, ended, ended_ms = ", ".join(done), soak.now(), time.time() * 1000
            soak.faults += done
            soak.fault_spans.append((start, ended, name))
            recovery = Recovery(ended_ms)
            self._wait(name, lambda: recovery.obstacles(self._cluster.status()))
        finally:
            soak.disturbed_until = soak.now()
        healed_s = soak.now() - ended
        soak.healed_s = max(soak.healed_s, healed_s)
        self._wait(name, lambda: self._site_obstacles(ended_ms))
        times = {"lasted_s": ended - start, "healed_s": healed_s, "site_s": soak.now() - ended}
        soak.note("fault", name=name, **{key: round(s, 1) for key, s in times.items()})

    def _site_obstacles(self, since_ms: float) -> list[str]:
        site = self._cluster.api("/site")
        return (
            [] if site["recovery_point_ms"] > since_ms else [f"the second site is behind: {site}"]
        )

    def _wait(self, fault: str, obstacles: Callable[[], list[str]]) -> None:
        deadline = time.monotonic() + HEAL_S
        while True:
            try:
                left = obstacles()
            except NO_ANSWER as error:
                left = [repr(error)]
            if not left:
                return
            if time.monotonic() > deadline:
                self._soak.violation(f"{HEAL_S:.0f} s after {fault}: {'; '.join(left)}")
                return
            time.sleep(POLL_S)


class Recovery:
    """Decides from successive answers of `cfs status` whether a cluster has recovered.

    Health is still `ok` just after a fault, so only heartbeats from after `since_ms` count. A
    replica has caught up once it has applied all that was committed in the first of those.
    """

    def __init__(self, since_ms: float) -> None:
        self._since_ms = since_ms
        self._committed: dict[int, int] = {}

    def obstacles(self, status: dict[str, Any]) -> list[str]:
        """Return what has not recovered yet."""
        nodes = status["nodes"]
        if absent := [
            f"{node['name']} is {node['state']}, or has sent no heartbeat"
            for node in nodes
            if node["state"] != "in" or (node["heartbeat"] or {}).get("now_ms", 0) <= self._since_ms
        ]:
            return absent
        replicas = [(n["name"], g) for n in nodes for g in n["heartbeat"].get("groups") or ()]
        if not self._committed:
            for _, replica in sorted(replicas, key=lambda pair: pair[1]["committed"]):
                self._committed[replica["group"]] = replica["committed"]
        left = []
        for group, committed in self._committed.items():
            applied = {name: g["applied"] for name, g in replicas if g["group"] == group}
            if len(applied) < len(SERVERS) or min(applied.values()) < committed:
                left.append(f"group {group} has applied {applied} of {committed}")
        if status["health"] != "ok":
            left.append(f"{status['health']}: {status['problems']}")
        up = [gateway["name"] for gateway in status["gateways"] if gateway["state"] == "up"]
        if len(up) < len(GATEWAYS):
            left.append(f"of the gateways, only {up} are up")
        holders = [address["gateway"] for address in status["service_addresses"]]
        if len(set(holders)) < len(holders):  # the move back will reset connections too
            left.append(f"the service addresses are not spread evenly: {holders}")
        return left + [
            f"{address['address']} is not served"
            for address in status["service_addresses"]
            if not address["gateway"]
        ]
