"""The processor architectures that CFS is built for."""

from __future__ import annotations

import platform
from dataclasses import dataclass
from pathlib import Path

from tools.shell import BuildError


@dataclass(frozen=True)
class Architecture:
    """An architecture, under the names that the build tools use."""

    name: str
    """The name in Debian and in OCI images."""
    machine: str
    """The name in uname(1), RPM and wheels."""

    @property
    def is_native(self) -> bool:
        return self.machine == platform.machine()

    @property
    def triplet(self) -> str:
        """The prefix of GNU's cross tools, and the name of Debian's library directories."""
        return f"{self.machine}-linux-gnu"

    def emulator(self, root: Path) -> tuple[str, ...]:
        """Return the words that run a program of this architecture; `root` has its C library."""
        return () if self.is_native else (f"qemu-{self.machine}", "-L", str(root))


AMD64 = Architecture("amd64", "x86_64")
ARM64 = Architecture("arm64", "aarch64")
ALL = (AMD64, ARM64)


def named(name: str) -> Architecture:
    """Return the architecture with either name. Raises BuildError."""
    for architecture in ALL:
        if name in (architecture.name, architecture.machine):
            return architecture
    raise BuildError(f"CFS has no build for {name}; choose from: {', '.join(a.name for a in ALL)}")


def native() -> Architecture:
    """Return this machine's architecture. Raises BuildError."""
    return named(platform.machine())
