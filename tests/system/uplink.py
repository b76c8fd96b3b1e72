"""A network namespace whose only way to the cluster is a link that can be slowed down or cut.

The link is a TCP proxy, like many VPNs. It is the harder case: the sender's kernel sees its bytes
acknowledged long before they have arrived.
"""

import contextlib
import ctypes
import math
import os
import queue
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from tests.system.cluster import run

CLONE_NEWNET = 0x40000000
UP, DOWN = 0, 1


class Uplink:
    """Forwards ports of 127.0.0.1 from a new namespace, which the prefix `enter` enters."""

    def __init__(self, ports):
        self.bytes_per_s, self.delay_s = math.inf, 0.0
        """The rate that all connections share, and the delay; both apply in each direction."""
        self.carried = [0, 0]
        self.connected = threading.Event()
        self.connected.set()
        self._free_at, self._lock = [0.0, 0.0], threading.Lock()
        with ThreadPoolExecutor(1) as thread:  # only that thread changes its namespace
            self._namespace, self._listeners = thread.submit(_isolated, ports).result()
        self.enter = ("nsenter", f"--net=/proc/{os.getpid()}/fd/{self._namespace}")
        for listener in self._listeners:
            _start(self._accept, listener)

    def close(self):
        self.connected.set()
        for listener in self._listeners:
            listener.shutdown(socket.SHUT_RDWR)
            listener.close()
        os.close(self._namespace)

    def _accept(self, listener):
        with contextlib.suppress(OSError):
            while True:
                near, _ = listener.accept()
                self.connected.wait()
                _start(self._forward, near, listener.getsockname())

    def _forward(self, near, address):
        with near, contextlib.suppress(OSError), socket.create_connection(address) as far:
            for end in (near, far):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            down = _start(self._carry, far, near, DOWN)
            self._carry(near, far, UP)
            down.join()

    def _carry(self, source, target, direction):
        packets = queue.SimpleQueue()
        delivery = _start(_deliver, packets, target)
        with contextlib.suppress(OSError):
            # The rate may change while a connection is idle, so it is read after data has arrived.
            while source.recv(1, socket.MSG_PEEK):
                data = source.recv(1 << 18 if self.bytes_per_s == math.inf else 4096)
                self.connected.wait()
                with self._lock:
                    begins = max(self._free_at[direction], time.monotonic())
                    sent_at = self._free_at[direction] = begins + len(data) / self.bytes_per_s
                    self.carried[direction] += len(data)
                time.sleep(max(0.0, sent_at - time.monotonic()))
                packets.put((sent_at + self.delay_s, data))
        self.connected.wait()
        packets.put(None)
        delivery.join()


def _isolated(ports):
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    run("ip", "link", "set", "lo", "up")
    listeners = [socket.create_server(("127.0.0.1", port)) for port in ports]
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY), listeners


def _deliver(packets, target):
    with contextlib.suppress(OSError):
        for due, data in iter(packets.get, None):
            time.sleep(max(0.0, due - time.monotonic()))
            target.sendall(data)
    with contextlib.suppress(OSError):
        target.shutdown(socket.SHUT_RDWR)


def _start(function, *arguments):
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread
