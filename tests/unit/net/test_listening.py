"""Every protocol listens on all addresses that the machine has, with or without IPv6."""

import errno
import os
import re
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest
import trio

import cfs
from cfs.cli.commands.up import free_port
from cfs.core.errors import Unavailable
from cfs.fs.gateway.smb import samba
from cfs.fs.node.address import is_free
from cfs.net import listening
from cfs.net.http import service

BOTH = socket.AF_INET, socket.AF_INET6
needs_ipv6 = pytest.mark.skipif(not socket.has_dualstack_ipv6(), reason="the kernel has no IPv6")


def fail(code):
    raise OSError(code, os.strerror(code))


@pytest.fixture(params=["boot option", "sysctl"])
def without_ipv6(request, monkeypatch):
    """Makes sockets fail as they do under each way of disabling IPv6."""

    class Socket(socket.socket):
        def __init__(self, family=-1, *more, **named):
            if family == socket.AF_INET6 and request.param == "boot option":
                fail(errno.EAFNOSUPPORT)
            super().__init__(family, *more, **named)

        def bind(self, address):
            if self.family == socket.AF_INET6 and address[0] != "::":
                fail(errno.EADDRNOTAVAIL)
            super().bind(address)

    monkeypatch.setattr(socket, "socket", Socket)
    return request.param


@pytest.fixture(autouse=True)
def localhost_of_both_families(monkeypatch):
    hosts = zip(BOTH[::-1], ("::1", "127.0.0.1"), strict=True)
    found = [(family, socket.SOCK_STREAM, 0, "", (host, 0)) for family, host in hosts]
    real = socket.getaddrinfo
    monkeypatch.setattr(
        socket,
        "getaddrinfo",
        lambda h, *a, **k: found * 2 if h == "localhost" else real(h, *a, **k),
    )


def hosts_of(sockets):
    with ExitStack() as stack:
        return {stack.enter_context(sock).getsockname()[0] for sock in sockets}


def test_ipv4_is_served_on_a_machine_without_ipv6(without_ipv6):
    port = free_port()
    assert hosts_of(trio.run(service._listen, "localhost", port)) == {"127.0.0.1"}
    assert "0.0.0.0" in hosts_of(trio.run(service._listen, "", port))
    with samba.bind("", port), socket.create_connection(("127.0.0.1", port)):
        assert not is_free(("::1", port))
    with pytest.raises(Unavailable, match=r"cannot listen on ::1:\d+: (Address fam|Cannot assign)"):
        trio.run(service._listen, "::1", port)


@needs_ipv6
def test_both_families_are_served_where_they_exist():
    port = free_port()
    assert hosts_of(trio.run(service._listen, "", port)) == {"0.0.0.0", "::"}
    with samba.bind("", port) as sock, socket.create_connection(("127.0.0.1", port)):
        assert sock.family == socket.AF_INET6


@needs_ipv6
def test_a_port_that_is_taken_in_one_family_is_an_error_and_leaves_no_socket():
    port = free_port()
    with listening.listen((socket.AF_INET6, ("::", port))):
        with pytest.raises(Unavailable, match="already in use"):
            trio.run(service._listen, "", port)
        assert is_free(("0.0.0.0", port))


def test_no_server_opens_a_listener_of_its_own():
    root = Path(cfs.__file__).parent
    pattern = re.compile(r"IPV6_V6ONLY|open_tcp_listeners|serve_tcp|\bsock\.listen\(")
    assert [p.name for p in root.rglob("*.py") if pattern.search(p.read_text())] == ["listening.py"]
