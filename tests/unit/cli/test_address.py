"""A node listens where other machines reach it, however its name resolves locally."""

import socket

import pytest

from cfs.fs.node import address

HOSTS = {
    "a.example": ["127.0.1.1"],  # as Debian's installer writes it
    "both.example": ["192.0.2.1", "2001:db8::1"],
    "one.example": ["192.0.2.1"],
    "six.example": ["::1"],
    "localhost": ["::1", "127.0.0.1"],
}


@pytest.fixture(autouse=True)
def fake_resolver(monkeypatch):
    """Resolve host names from `HOSTS`, and literal addresses to themselves."""

    def getaddrinfo(host, port, **_options):
        if host not in HOSTS and not host[0].isdigit() and ":" not in host:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [(0, 0, 0, "", (ip, port)) for ip in HOSTS.get(host, [host])]

    monkeypatch.setattr(address.socket, "getaddrinfo", getaddrinfo)


@pytest.mark.parametrize(
    ("host", "every"),
    [
        ("a.example", True),
        ("six.example", True),
        ("both.example", True),
        ("one.example", False),
        ("localhost", False),
        ("127.0.0.1", False),
        ("192.0.2.1", False),
        ("2001:db8::1", False),
        ("unknown.example", False),
    ],
)
@pytest.mark.parametrize("only_six", ["0", "1"])
def test_a_loopback_or_multi_address_name_listens_on_all_addresses(
    host, every, only_six, monkeypatch, tmp_path
):
    (tmp_path / "bindv6only").write_text(f"{only_six}\n")
    monkeypatch.setattr(address, "_BIND_V6_ONLY", tmp_path / "bindv6only")
    everywhere = {"0.0.0.0"} if only_six == "1" else {"0.0.0.0", "::"}
    assert address.listening(host) in (everywhere if every else {host})


@pytest.mark.parametrize(
    ("host", "expected"),
    [
        ("a.example", ""),
        ("localhost", "only this machine reaches localhost"),
        ("127.0.0.1", "only this machine reaches 127.0.0.1"),
        ("one.example", "one.example is 192.0.2.1, which is not this machine"),
        ("unknown.example", "this machine cannot resolve unknown.example"),
    ],
)
def test_an_unreachable_host_name_causes_a_warning(host, expected):
    message = address.warning(host)
    assert message.startswith(expected)
    assert bool(message) == bool(expected)
