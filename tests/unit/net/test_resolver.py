"""A dead name server delays nothing that was resolved before, and a live one is always followed."""

import socket
import threading

import pytest
import trio

from cfs.net import resolver
from cfs.net.resolver import Resolver


class NameServer:
    def __init__(self):
        self.address = "192.0.2.1"
        self.answers = threading.Event()
        self.answers.set()
        self.queries = 0

    def getaddrinfo(self, _host, _port, **_options):
        self.queries += 1
        self.answers.wait(60)
        if self.address is None:
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (self.address, 0))]


@pytest.fixture
def names(monkeypatch):
    server = NameServer()
    monkeypatch.setattr(socket, "getaddrinfo", server.getaddrinfo)
    yield server
    server.answers.set()


def address(path, host="a.example"):
    """Resolve a name as a new process does."""
    (
        (
            _,
            (text, _),
        ),
    ) = trio.run(Resolver(path).resolve, host, 1)
    return text


def test_the_last_address_outlives_the_name_server_and_the_process(names, tmp_path, monkeypatch):
    path = tmp_path / "resolved"
    path.write_text("damaged")
    assert address(path) == "192.0.2.1"
    with monkeypatch.context() as patient:
        patient.setattr(resolver, "LOOKUP_S", 60)
        names.address = "192.0.2.2"
        assert address(path) == "192.0.2.2"
        names.address = None
        assert address(path) == "192.0.2.2"
        with pytest.raises(OSError, match="Temporary failure"):
            address(path, "new.example")
    names.answers.clear()
    assert address(path) == "192.0.2.2"


def test_a_first_lookup_outlives_its_callers_and_is_shared(names):
    async def main():
        hosts = Resolver()
        names.answers.clear()
        for _ in range(3):
            with trio.move_on_after(0.01):
                await hosts.resolve("a.example", 1)
        names.answers.set()
        await hosts.wait_for_new_names()
        assert names.queries == 1
        names.answers.clear()
        assert await hosts.resolve("a.example", 1) == [(socket.AF_INET, ("192.0.2.1", 1))]

    trio.run(main)


def test_the_number_of_names_is_limited(names, tmp_path, monkeypatch):
    monkeypatch.setattr(resolver, "NAMES_MAX", 2)
    for number in range(5):
        assert address(tmp_path / "resolved", f"{number}.example") == names.address
        assert (tmp_path / "resolved").read_text().count("example") <= 2
