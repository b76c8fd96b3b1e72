"""A TCP proxy that delays, throttles or resets a namespace's redirected connections.

    python -m tests.chaos.relay

Each line of standard input is a JSON object that replaces the settings: `delay_ms` and `jitter_ms`
apply to every read in each direction; `rate` is in bytes per second, connection and direction;
`break_every_s` is the mean lifetime of a connection before it is reset mid-transfer. The kernel
supplies each connection's original destination (SO_ORIGINAL_DST).
"""

from __future__ import annotations

import json
import random
import socket
import struct
import sys
from collections import deque

import trio

from tests.chaos.wires import RELAY_MARK, RELAY_PORT

SO_ORIGINAL_DST, SO_MARK = 80, 36
PIECE = 1 << 16
HELD_MAX = 64
"""Most buffers that the test TCP proxy queues per direction before it blocks the sender."""


class Relay:
    """A TCP proxy that injects network delay, throttling and connection resets."""

    def __init__(self) -> None:
        self.settings = {"delay_ms": 0.0, "jitter_ms": 0.0, "rate": 0.0, "break_every_s": 0.0}
        self.rng = random.Random(1)

    async def run(self) -> None:
        listener = trio.socket.socket()
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        await listener.bind(("0.0.0.0", RELAY_PORT))
        listener.listen(256)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_settings, nursery.cancel_scope)
            print("ready", flush=True)
            while True:
                accepted, _ = await listener.accept()
                nursery.start_soon(self._proxy, accepted)

    async def _read_settings(self, scope: trio.CancelScope) -> None:
        while line := await trio.to_thread.run_sync(sys.stdin.readline, abandon_on_cancel=True):
            self.settings = {**dict.fromkeys(self.settings, 0.0), **json.loads(line)}
        scope.cancel()

    async def _proxy(self, client: trio.socket.SocketType) -> None:
        raw = client.getsockopt(socket.SOL_IP, SO_ORIGINAL_DST, 16)
        port, packed = struct.unpack("!2xH4s8x", raw)
        server = trio.socket.socket()
        server.setsockopt(socket.SOL_SOCKET, SO_MARK, RELAY_MARK)
        try:
            with trio.fail_after(10):
                await server.connect((socket.inet_ntoa(packed), port))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._reset_randomly, client, server, nursery.cancel_scope)
                async with trio.open_nursery() as directions:
                    directions.start_soon(self._forward, client, server)
                    directions.start_soon(self._forward, server, client)
                nursery.cancel_scope.cancel()
        except* (OSError, trio.TooSlowError, trio.BrokenResourceError, trio.ClosedResourceError):
            pass  # one side failed; the close below notifies the other
        finally:
            client.close()
            server.close()

    async def _reset_randomly(self, client, server, scope) -> None:
        """Reset a proxied TCP connection at a random time, if that fault is enabled."""
        while True:
            mean_s = self.settings["break_every_s"]
            if mean_s and self.rng.random() < 0.1 / mean_s:
                for end in (client, server):
                    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                scope.cancel()
            await trio.sleep(0.1)

    async def _forward(self, source, target) -> None:
        """Forward one direction of a proxied TCP connection, applying the injected delay."""
        held: deque[tuple[float, bytes]] = deque()
        wake, drained = trio.Event(), trio.Event()
        ended = False

        async def send_due() -> None:
            nonlocal wake, drained
            while True:
                while not held:
                    if ended:
                        target.shutdown(socket.SHUT_WR)
                        return
                    wake = trio.Event()
                    await wake.wait()
                due, piece = held[0]
                await trio.sleep_until(due)
                view = memoryview(piece)
                while view:
                    view = view[await target.send(view) :]
                held.popleft()
                drained.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(send_due)
            last = 0.0
            while piece := await source.recv(PIECE):
                now = trio.current_time()
                settings = self.settings
                wait_s = (settings["delay_ms"] + settings["jitter_ms"] * self.rng.random()) / 1000
                if settings["rate"]:
                    last = max(last, now) + len(piece) / settings["rate"]
                last = max(last, now + wait_s)  # in order, as TCP
                held.append((last, piece))
                wake.set()
                while len(held) >= HELD_MAX:
                    drained = trio.Event()
                    await drained.wait()
            ended = True
            wake.set()


if __name__ == "__main__":
    trio.run(Relay().run)
