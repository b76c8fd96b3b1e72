"""The native data path of CFS."""

from collections.abc import Sequence
from typing import TypeAlias, TypedDict, final

_Buffer: TypeAlias = bytes | bytearray | memoryview
_Identity: TypeAlias = tuple[bytes, bytes, bytes]  # key, certificate, CA bundle
_Totals: TypeAlias = tuple[list[int], float, int]  # requests per latency bucket, seconds, bytes

VERSION: str
INTERFACE: int
FRAGMENTS_ALPN: bytes
JOURNALS_ALPN: bytes
PUTS_ALPN: bytes

@final
class Trust:
    """A process's identity and the serial numbers of revoked certificates. Raises ValueError."""

    def __new__(
        cls, identity: _Identity, revoked: Sequence[int], *, rdma: bool = False
    ) -> Trust: ...
    def replace(self, identity: _Identity, revoked: Sequence[int]) -> None:
        """Apply new values, to open connections from their next request on."""

@final
class ReadReport:
    """A reader's work since the previous report; see `read::Report`."""

    fetches: int
    fetched_bytes: int
    hits: int
    misses: int
    failures: int
    first_error: str
    served: _Totals
    samples: list[tuple[int, int, int, int]]

class DiskActivity(TypedDict):
    """A reader's use of the disk cache since the previous call; see `disk_cache::Activity`."""

    hit_bytes: int
    miss_bytes: int
    dropped_bytes: int
    corrupt: int
    errors: int
    last_error: str
    fills: list[tuple[bytes, int, bytes]]

@final
class Reader:
    """One client's read threads. Implements `loans.Tables` and `engine_events.EventSource`."""

    def __new__(cls, trust: Trust) -> Reader: ...
    def set_map(
        self,
        nodes: Sequence[tuple[int, str, int, str]],
        placement: Sequence[Sequence[int]],
        classes: Sequence[int] = (),
    ) -> None:
        """Set the serving nodes as (id, host, port, member URI), the groups and class numbers."""
    def set_keys(self, keys: Sequence[tuple[int, VolumeKey]]) -> None: ...
    def set_pace(self, requests_per_s: float, bytes_per_s: float) -> None:
        """Delay fetches from storage nodes to these rates; 0 is unlimited."""
    def use_disk_cache(self, prefix: str) -> None:
        """Look for each range in the file named `prefix` plus its segment id in hexadecimal."""
    def disk_activity(self) -> DiskActivity: ...
    def submit(
        self, ticket: int, parts: Sequence[tuple[object, int, int]], into: memoryview | None = None
    ) -> bool:
        """Start fetching each (extent, start, stop in its chunk), or return False.

        `into` has the size of all parts and receives them, so the completion's list is empty. It
        must not be used before the completion, nor after a failure.
        """
    def completions(self) -> list[tuple[int, list[bytes] | None]]:
        """Return the tickets of finished fetches, with their plaintext unless they failed."""
    def report(self) -> ReadReport: ...
    def fileno(self) -> int: ...
    def trim(self) -> None: ...
    def now(self) -> float: ...
    def renew(self, ino: int, until: float) -> None: ...
    def gap(self, ino: int, start: int, stop: int) -> tuple[int, int] | None: ...
    def lend(self, ino: int, start: int, stop: int, extents: Sequence[object]) -> None: ...
    def withdraw_range(self, ino: int, start: int, stop: int) -> None: ...
    def withdraw(self, ino: int) -> None: ...

@final
class Writer:
    """One client's threads for storing segments. Implements `engine_events.EventSource`."""

    def __new__(cls, trust: Trust) -> Writer: ...
    def set_nodes(self, nodes: Sequence[tuple[int, str, int, str]]) -> None: ...
    def submit(
        self, ticket: int, chunks: Sequence[object], data: int, puts: Sequence[tuple[int, bytes]]
    ) -> bool:
        """Start storing a segment of `EncryptedChunk`s; return False if a node is known to fail.

        `puts` has the node and the encoded `PutFragment` of `data` fragments, then of the parity.
        """
    def completions(self) -> list[tuple[int, list[str | None]]]:
        """Return the finished tickets, with each fragment's error, or None if it is durable."""
    def fileno(self) -> int: ...
    def trim(self) -> None: ...

@final
class Intake:
    """A run of writes that the engine is acknowledging."""

    def finish(self) -> tuple[_Totals, float]:
        """Accept no more. Return the writes, and the `boot_time_s` of the last one."""

@final
class ReceivedPut:
    """A fragment whose client waits for an answer. Its buffer is a `RecordImage`'s memory."""

    member: str
    message: bytes
    payload_bytes: int

    def __buffer__(self, flags: int, /) -> memoryview: ...
    def answer(self, *, stored: bool) -> None: ...

@final
class DeviceEvents:
    """What the engine passes back to a FUSE session; see `fuse::Event`."""

    failed: list[int]
    requests: list[bytes]
    wanted: list[tuple[int, int]]
    shift_ended: bool

@final
class Device:
    """The engine's side of a FUSE connection. It duplicates the non-blocking descriptor."""

    def __new__(
        cls, reader: Reader, descriptor: int, latency_bounds_s: Sequence[float]
    ) -> Device: ...
    def offer(self, request: bytes, end: int | None = None) -> bool:
        """Take a READ if a table covers it. It is either answered or returned by `events`.

        The reply stops at `end`, the file's size; without that, it is never short.
        """
    def begin_shift(self) -> None:
        """Read the device until `events` reports the end of the shift."""
    def take_writes(
        self, model: bytes, grant: tuple[int, int, float, float], head: memoryview, area: memoryview
    ) -> Intake:
        """Begin a shift for the writes of an `intake.Grant` whose heads are like `model`.

        Each head goes to `head`, and the data fills `area`. Use neither until `Intake.finish`.
        """
    def recall(self) -> None:
        """End the shift, and signal `fileno` when no read is in flight any more."""
    def events(self) -> DeviceEvents: ...
    def fileno(self) -> int: ...
    def in_flight(self) -> int: ...
    def close(self) -> None: ...

@final
class Lookup:
    """A connection's question for the position of a fragment; an `index` of -1 means any."""

    @property
    def segment(self) -> bytes: ...
    @property
    def index(self) -> int: ...
    def absent(self) -> None:
        """Answer that the node cannot serve the fragment."""

@final
class Server:
    """The fragment server; implements `engine_events.EventSource`.

    `callers` are the URI prefixes of the roles that may read, and `unconfined` of those that reach
    all volumes. Other members read the volumes that their URI names.
    """

    def __new__(
        cls,
        trust: Trust,
        callers: Sequence[str],
        unconfined: Sequence[str],
        connections_max: int,
        latency_bounds_s: Sequence[float],
    ) -> Server: ...
    def adopt(self, socket: int) -> None:
        """Serve a duplicate of an accepted socket. Raises OSError above the limits."""
    def lookups(self) -> list[Lookup]:
        """Take the connections' questions for the position of a fragment."""
    def found(self, lookup: Lookup, log_file: str, at: int, length: int) -> None:
        """Answer with the file, offset and length of the fragment's payload."""
    def puts_fileno(self) -> int:
        """Return a descriptor that is readable while there are `puts`."""
    def puts(self) -> list[ReceivedPut]: ...
    def invalidate(self, segment: bytes) -> None: ...
    def throttle(self, volume: int, milliseconds: int) -> None:
        """Answer the tenants of a volume that every fragment is absent, for a while."""
    def report(self) -> tuple[dict[str, _Totals], list[bytes], int]:
        """Return the reads by member URI, their segments, and the refused connections."""
    def fileno(self) -> int: ...
    def trim(self) -> None: ...
    def close(self) -> None: ...

@final
class VolumeKey:
    """One version of the volume key. A panic in a method raises RuntimeError.

    Buffers are read in place without the GIL, and must not change during a call.
    """

    def __new__(cls, key: bytes) -> VolumeKey: ...
    def split(
        self, pieces: Sequence[tuple[_Buffer, bool]], seed: int
    ) -> list[list[tuple[int, bytes]]]:
        """Return (length, id) for the chunks of each (data, whether the data ends there)."""
    def encrypt(
        self, chunks: Sequence[tuple[_Buffer, bytes]], *, fast: bool, framed: bool
    ) -> list[bytes]:
        """Compress and encrypt each (plaintext, id)."""
    def decrypt(
        self, chunk: tuple[bytes, int, int, bytes], start: int, stop: int, data: _Buffer
    ) -> bytes:
        """Return plaintext `[start, stop)` of a chunk, given as (id, raw, stored, frame index).

        `data` holds the frames of that range, or the whole chunk if the range touches every frame
        or there is no index. Raises ValueError.
        """

@final
class JournalLink:
    """A connection to a metadata node. The constructor blocks for up to 5 s; raises OSError."""

    def __new__(
        cls, trust: Trust, host: str, port: int, uri: str, hello: bytes, alpn: bytes | None = None
    ) -> JournalLink: ...
    def fileno(self) -> int: ...
    def send(self, record: bytes) -> None:
        """Send a record without waiting. After OSError, the link must not be used again."""

    def receive(self) -> tuple[bool, bytes]:
        """Return whether the record was kept, and the reply or error. Raises like `send`."""

@final
class JournalStore:
    """Implements `cfs.fs.meta.log.tail.JournalStore`. A lent file must have `fileno`."""

    def __new__(cls, latency_bounds_s: Sequence[float]) -> JournalStore: ...
    def adopt(self, trust: Trust, socket: int, python: int) -> None:
        """Serve an accepted socket, and relay to a blocking Unix socket. Raises OSError."""

    def grant(self, grant: object) -> None: ...
    def revoke(self, group: int, prefix: bytes) -> list[bytes]: ...
    def lend(self, file: object, tail: object) -> None: ...
    def recall(self) -> bool: ...
    def reclaim(self) -> tuple[int, list[tuple[int, bytes]], int]: ...
    def report(self) -> dict[str, _Totals]:
        """Return the records stored since the last call, by member URI."""

class _Run(TypedDict):
    offset: int
    data: bytes
    time_ns: int

@final
class BurstOutcome:
    """What a burst did. After an `error`, its links must not be used again."""

    durable: list[_Run]
    """The data of each record that became durable, in order."""
    pending: _Run | None
    """Data that was written afterwards; without a durable record, it includes `Grant.dirty`."""
    in_doubt: bool
    """Whether `pending` was sent as a record, which may or may not be durable."""
    unanswered: bytes
    """A FUSE request that the caller must serve, or empty."""
    accepted: bool
    """Whether that request is a WRITE whose data is already in `pending`."""
    error: str | None
    writes_s: list[float]
    fsyncs_s: list[float]
    written_bytes: int

def encrypted_bytes() -> int:
    """Return the bytes of plaintext that `VolumeKey.encrypt` has processed in this process."""

def set_failpoint(name: str, armed: bool) -> bool:
    """For tests: make the next `fetch`, `serve`, `send`, `intake` or `journal` panic.

    Returns the old state. While `tiny` is armed, caches, pools and queues have tiny limits.
    """

def serve_burst(
    device: int,
    first: bytes,
    grant: object,
    key: VolumeKey,
    quorum: Sequence[tuple[JournalLink, bytes]],
    mark: tuple[int, int, int, int] | None,
) -> BurstOutcome:
    """Serve the request `first`, then those from /dev/fuse, within a `cfs.fs.client.bursts.Grant`.

    Each link comes with the reply that acknowledges a record. `mark` is a
    `cfs.fs.client.recovery_log.Mark`. Raises OSError if the burst cannot start.
    """
