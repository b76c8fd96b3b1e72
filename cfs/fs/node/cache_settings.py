"""Combines the disk cache options of a command line with those of `cfs.toml`."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec

from cfs.fs.node.configuration import DISK_CACHE_BYTES_MIN, ClientSection
from cfs.fs.node.discovery import mount_of
from cfs.fs.node.quantity import ConfigurationError, parse_size


class CacheSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The directory and size limit of a disk cache; an empty value is left to `cfs.toml`."""

    directory: str = ""
    bytes_max: int = 0

    @classmethod
    def parse(cls, directory: str, size: str) -> CacheSettings:
        """Parse `--cache-dir` and `--cache-size`. Raises ConfigurationError."""
        bytes_max = parse_size(size) if size else 0
        if size and bytes_max < DISK_CACHE_BYTES_MIN:
            raise ConfigurationError(
                f"a cache size of {size} is too small; write {DISK_CACHE_BYTES_MIN >> 20}M or more"
            )
        return cls(directory=directory and os.path.realpath(directory), bytes_max=bytes_max)

    def words(self) -> list[str]:
        """Return these settings as arguments for `cfs mount`."""
        words = ["--cache-dir", self.directory] if self.directory else []
        return [*words, "--cache-size", str(self.bytes_max)] if self.bytes_max else words

    def resolve(
        self, node: Path, section: ClientSection, mountpoint: str = ""
    ) -> CacheSettings | None:
        """Return the settings in effect, or None without a cache. Raises ConfigurationError.

        `node` is the client's directory, and `mountpoint` is where it is about to mount.
        """
        directory = self.directory or section.disk_cache_dir
        if not directory:
            if self.bytes_max or section.disk_cache_bytes != ClientSection().disk_cache_bytes:
                raise ConfigurationError(
                    "the disk cache has a size but no directory; add --cache-dir, cache_dir= in "
                    "fstab, or disk_cache_dir in cfs.toml"
                )
            return None
        path = Path(os.path.realpath(node / directory))
        if mount_of(path) is not None or (mountpoint and path.is_relative_to(mountpoint)):
            raise ConfigurationError(
                f"the cache directory {path} is on CFS; choose a directory on a local disk"
            )
        return CacheSettings(
            directory=str(path), bytes_max=self.bytes_max or section.disk_cache_bytes
        )
