"""A fragment that lies in memory as it will on disk, so that storing it takes no copy."""

from __future__ import annotations

from cfs.core.segment.record import HEADER_BYTES, aligned, record_length


class RecordImage:
    """A log record in aligned memory, complete but for its header. Its length is the payload's."""

    __slots__ = ("_memory", "block_crcs", "payload")

    def __init__(self, memory: memoryview, payload_bytes: int) -> None:
        end = record_length(payload_bytes)
        assert len(memory) == aligned(end)
        self._memory = memory
        self.block_crcs = bytes(memory[HEADER_BYTES : end - payload_bytes])
        self.payload = memory[end - payload_bytes : end]

    def __len__(self) -> int:
        return len(self.payload)

    def with_header(self, header: bytes) -> memoryview:
        """Fill in the header, and return the whole record with its padding."""
        self._memory[: len(header)] = header
        return self._memory
