"""Known-answer tests of the native libraries on the data path.

A damaged installation otherwise shows late or never: pyeclib loads ISA-L at the first write, and
several libraries replace a missing extension with much slower code. Every daemon tests the
libraries that it has imported before it serves. A failure stops it; a slow fallback, which some
platforms need when CFS is installed from source, is logged as a warning.

`python -m cfs.fs.node.self_test` tests all libraries and accepts no fallback. Packages run it when
they are built and installed.
"""

# ruff: noqa: PLC0415 - a process loads only the libraries that it uses

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable

from cfs.fs.node.processes import ProcessError
from cfs.net import native

_CHECK_INPUT = b"123456789"
"""The input for which CRC specifications publish a check value."""
_SAMPLE = bytes(range(251)) * 4


def check_imported() -> list[str]:
    """Self-test the imported native libraries, and return those that use a slow fallback.

    See `check`.
    """
    native.available()  # imports the engine, if this process is going to use it
    return check([library for library in TESTS if library in sys.modules])


def check(libraries: Iterable[str]) -> list[str]:
    """Self-test native libraries, and return those that use a slow fallback.

    Raises ProcessError.
    """
    slow = []
    for library in libraries:
        try:
            if not TESTS[library]():
                slow.append(library)
        except Exception as error:  # noqa: BLE001 - a damaged library can raise anything
            raise ProcessError(
                f"the library {library} failed its self-test ({error}); reinstall CFS"
            ) from None
    return slow


def _expect(actual: object, expected: object) -> None:
    if actual != expected:
        raise ValueError("wrong result")


def _awscrt() -> bool:
    from awscrt import checksums

    _expect(checksums.crc64nvme(_CHECK_INPUT), 0xAE8B14860A799888)
    return True


def _blake3() -> bool:
    from blake3 import blake3

    _expect(blake3(b"").hexdigest()[:32], "af1349b9f5f9a1a6a0404dea36dcc949")
    return True


def _crc32c() -> bool:
    from crc32c import crc32c

    _expect(crc32c(_CHECK_INPUT), 0xE3069283)
    return True


def _cryptography() -> bool:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    sealed = AESGCM(bytes(32)).encrypt(bytes(12), bytes(16), None)
    _expect(sealed.hex(), "cea7403d4d606b6e074ec5d3baf39d18d0d1c8a799996bf0265b98b5d48ab919")
    return True


def _pycryptodome() -> bool:
    from Crypto.Cipher import AES

    block = AES.new(bytes(16), AES.MODE_ECB).encrypt(bytes(16))
    _expect(block.hex(), "66e94bd4ef8a2c3b884cfa59ca342b2e")
    return True


def _engine() -> bool:
    import cfs_engine

    if cfs_engine.INTERFACE != native.INTERFACE:
        return False
    key = cfs_engine.VolumeKey(bytes(32))
    [[(_, chunk_id)]] = key.split([(_CHECK_INPUT, True)], 0)
    _expect(chunk_id.hex()[:32], "f2aa03168300ec97959a31a249c54a2a")
    plain = _SAMPLE * 40
    small, framed = key.encrypt(
        [(_CHECK_INPUT, chunk_id), (plain, chunk_id)], fast=False, framed=True
    )
    _expect(small[-16:].hex(), "13f1ec9d7f06052ccf2ddd1318742c42")
    _expect(key.decrypt((chunk_id, len(plain), len(framed), b""), 0, len(plain), framed), plain)
    return True


def _lmdb() -> bool:
    import lmdb

    return lmdb.Environment.__module__ != "lmdb.cffi"


def _msgspec() -> bool:
    from msgspec import msgpack

    _expect(msgpack.encode([1, "a"]), b"\x92\x01\xa1a")
    return True


def _pyeclib() -> bool:
    from cfs.core.api.cluster import Profile
    from cfs.core.code import erasure

    profile = Profile(2, 1)
    _, second, parity = erasure.encode(_SAMPLE, profile)
    _expect(erasure.decode({1: second, 2: parity}, profile, len(_SAMPLE)), _SAMPLE)
    return erasure.encodes_directly(profile)


def _pyfastcdc() -> bool:
    from pyfastcdc import FastCDC

    from cfs.core.data import chunking

    size = chunking.CHUNK_BYTES_MAX
    _expect(list(chunking.cut(bytes(size + 1))), [size, 1])
    return not FastCDC.__module__.startswith("pyfastcdc.py")


def _zstandard() -> bool:
    import zstandard

    _expect(zstandard.decompress(zstandard.compress(_SAMPLE)), _SAMPLE)
    return zstandard.backend != "cffi"


TESTS: dict[str, Callable[[], bool]] = {
    "awscrt": _awscrt,
    "blake3": _blake3,
    "crc32c": _crc32c,
    "cryptography": _cryptography,
    "Crypto": _pycryptodome,
    "lmdb": _lmdb,
    "msgspec": _msgspec,
    "pyeclib": _pyeclib,
    "pyfastcdc": _pyfastcdc,
    "zstandard": _zstandard,
    "cfs_engine": _engine,
}
"""The known-answer test of each native library, by module name.

Each raises on a wrong result, and returns False for a slow fallback.
"""

if __name__ == "__main__":
    try:
        if fallbacks := check(TESTS):
            sys.exit(f"native code is not in use for {', '.join(fallbacks)}; reinstall CFS")
    except ProcessError as failure:
        sys.exit(str(failure))
