"""A simulated S3 service, with latency, outages and wrong bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import trio

from cfs.core.errors import CfsError, Corrupt, NotFound, Unavailable
from cfs.fs.bucket.port import PAGE_MAX, Listed


class SimS3:
    """The service that all machines of a network share."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.latency_s = 0.02
        self.error: CfsError | None = None
        self.unreachable: set[str] = set()
        """The prefixes, as `BUCKET/PREFIX/`, whose requests fail."""
        self.flips_bits = False
        self.ranges: list[int] = []
        """The length of each ranged read."""
        self.deleted: list[str] = []
        self.on_step: Callable[[str], None] = lambda _step: None


class SimBuckets:
    """One process's access to the service."""

    def __init__(self, machine: Any, life: Any) -> None:
        self._machine = machine
        self._life = life

    def open(self, bucket: str, prefix: str, _account: Any) -> SimBucket:
        return SimBucket(self._machine.network.s3, f"{bucket}/{prefix}/", self._life)

    async def run(self, function: Callable[..., Any], *args: Any) -> Any:
        await trio.sleep(self._machine.network.s3.latency_s)
        return function(*args)


class SimBucket:
    """Implements `cfs.fs.bucket.port.Bucket`."""

    def __init__(self, service: SimS3, prefix: str, life: Any) -> None:
        self.location = f"s3://{prefix[:-1]}"
        self.proxy = ""
        self.is_virtual_hosted = False
        self._service = service
        self._prefix = prefix
        self._life = life

    def put(self, name: str, data: bytes) -> None:
        self._begin("put", name)
        self._service.objects[self._prefix + name] = self._transmitted(name, data)

    def create(self, name: str, data: bytes) -> bytes:
        self._begin("create", name)
        return self._service.objects.setdefault(self._prefix + name, data)

    def get(self, name: str, verify: Any = None) -> bytes:
        return self._read(name, slice(None), verify)

    def get_range(self, name: str, offset: int, length: int, verify: Any = None) -> bytes:
        self._service.ranges.append(length)
        span = slice(offset, offset + length)
        return self._read(name, span, lambda data: len(data) == length and (verify or bool)(data))

    def size(self, name: str) -> int | None:
        self._begin("head", name)
        data = self._service.objects.get(self._prefix + name)
        return None if data is None else len(data)

    def page(self, folder: str, after: str = "", limit: int | None = None) -> list[Listed]:
        self._begin("list", folder)
        return [
            Listed(key.removeprefix(self._prefix), len(data), 0.0)
            for key, data in sorted(self._service.objects.items())
            if key.startswith(f"{self._prefix}{folder}/") and key > self._prefix + after
        ][: limit or PAGE_MAX]

    def has(self, name: str) -> bool:
        return self.size(name) is not None

    def list_all(self, folder: str) -> Iterator[Listed]:
        yield from self.page(folder, limit=len(self._service.objects))

    def names(self, folder: str) -> list[str]:
        return [row.name for row in self.list_all(folder)]

    def delete(self, names: Sequence[str]) -> None:
        for name in names:
            self._begin("delete", name)
            self._service.deleted.append(self._prefix + name)
            self._service.objects.pop(self._prefix + name, None)

    def _read(self, name: str, span: slice, verify: Any) -> bytes:
        self._begin("get", name)
        if self._prefix + name not in self._service.objects:
            raise NotFound(f"{self.location}/{name} does not exist")
        data = self._transmitted(name, self._service.objects[self._prefix + name][span])
        if verify is not None and not verify(data):
            raise Corrupt(f"{self.location}/{name} does not match its checksum")
        return data

    def _transmitted(self, name: str, data: bytes) -> bytes:
        if self._service.flips_bits and name.startswith("segments/"):
            return data[:-1] + bytes([(data[-1] + 1) % 256])
        return data

    def _begin(self, verb: str, name: str) -> None:
        if self._life.alive:
            self._service.on_step(f"bucket {verb} {name.partition('/')[0]}")
        if not self._life.alive:
            raise Unavailable("the machine is off")
        if self._prefix in self._service.unreachable:
            raise Unavailable(f"{self.location} cannot be reached")
        if (error := self._service.error) is not None:
            raise type(error)(error.message)
