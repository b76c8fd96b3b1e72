"""CFS runs on the Python builds of Debian, conda-forge and uv, versions 3.11 to 3.13.

The last two are compiled against glibc 2.17 and old kernel headers, so they lack the names below
even on a new kernel. Call the C library through `ctypes`, or use `getattr` with a fallback.
"""

import ast
import os
import re
import ssl
from pathlib import Path

from cfs.fs.disk import real
from cfs.net import identity

OPTIONAL = re.compile(
    r"""os\.(memfd_create|MFD_.*|copy_file_range|RWF_.*|pidfd_.*|P_PIDFD|getrandom|GRND_.*)
    | signal\.pidfd_send_signal
    | fcntl\.(F_ADD_SEALS|F_GET_SEALS|F_SEAL_.*|F_OFD_.*)
    | mmap\.MADV_FREE
    | select\.EPOLLEXCLUSIVE
    | socket\.(TCP_NOTSENT_LOWAT|SO_INCOMING_CPU|IPPROTO_MPTCP|IPV6_DONTFRAG|IPV6_(RECV)?PATHMTU)
    # Removed in Python 3.12 or 3.13:
    | ssl\.(match_hostname|wrap_socket|RAND_pseudo_bytes)
    | (asynchat|asyncore|cgi|cgitb|crypt|distutils|imghdr|imp|nis|pipes|spwd|xdrlib)(\..*)?
    """,
    re.VERBOSE,
)


def optional_names(source):
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            names.append(f"{node.value.id}.{node.attr}")
        elif isinstance(node, ast.ImportFrom):
            names += (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Import):
            names += (alias.name for alias in node.names)
    return sorted(filter(OPTIONAL.fullmatch, names))


def test_the_search_finds_each_way_to_use_a_name():
    source = "import os, crypt\nfrom os import pidfd_open\nos.memfd_create(os.O_RDWR)"
    assert optional_names(source) == ["crypt", "os.memfd_create", "os.pidfd_open"]


def test_the_product_uses_no_name_that_a_build_lacks():
    modules = (Path(__file__).parents[2] / "cfs").rglob("*.py")
    found = {str(path): optional_names(path.read_text()) for path in modules}
    assert {path: names for path, names in found.items() if names} == {}


def test_a_key_is_loaded_from_a_file_that_is_on_no_disk(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    seen = []

    class Context(ssl.SSLContext):
        def load_cert_chain(self, path):
            inheritable = os.get_inheritable(int(Path(path).name))
            seen.append((str(Path(path).readlink()), Path(path).read_bytes(), inheritable))

    identity.load_certificate(Context(ssl.PROTOCOL_TLS_CLIENT), b"key")
    assert seen == [("/memfd:identity (deleted)", b"key", False)]


def test_without_preadv2_a_read_that_must_not_wait_is_left_to_a_thread(tmp_path, monkeypatch):
    monkeypatch.setattr(real, "_RWF_NOWAIT", None)
    file = real.RealFile(os.open(tmp_path / "file", os.O_RDWR | os.O_CREAT))
    file.append([b"bytes"])
    assert file.pread_now(0, 5) is None
    assert file.pread(0, 5) == b"bytes"
    file.close()
