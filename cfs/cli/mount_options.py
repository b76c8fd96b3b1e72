"""The options of a mount, and their spelling in fstab and after `mount -o`.

Every option is applied or refused; of two that contradict each other, the later one wins.

`View` travels on the daemon's command line, which `cfs remount` repeats for the successor, and the
successor may be of the previous release. `Startup` matters only until the file system is mounted,
so it travels in the environment, where a release that does not know an option never sees it.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from typing import Any

import msgspec

from cfs.fs.gateway.fuse.attachment import KERNEL_FLAGS
from cfs.fs.node.cache_settings import CacheSettings
from cfs.fs.node.quantity import ConfigurationError, parse_duration

BINDINGS = ("kernel", "pyfuse3")
VARIABLE = "CFS_MOUNT_OPTIONS"
"""The environment variable that passes startup options to a mount daemon, in fstab syntax."""
WAIT_S = 60
"""Default wait for the cluster: less than systemd's 90 s timeout for fstab mounts."""


class View(msgspec.Struct, frozen=True, kw_only=True):
    """The mount options that determine the visible tree, permitted operations and caching."""

    read_only: bool = False
    root_squash: bool = False
    noatime: bool = False
    suid: bool = False
    dev: bool = False
    subdir: str = ""
    exclusive: bool = False
    renumber: bool = False
    no_control: bool = False
    cache: CacheSettings = CacheSettings()

    def words(self) -> list[str]:
        """Return these options as arguments for `cfs mount`."""
        words = ["--read-only"] if self.read_only else []
        words += ["--root-squash"] if self.root_squash else []
        words += ["--noatime"] if self.noatime else []
        words += ["--suid"] if self.suid else []
        words += ["--dev"] if self.dev else []
        words += ["--exclusive"] if self.exclusive else []
        words += ["--renumber-inodes"] if self.renumber else []
        words += ["--no-control"] if self.no_control else []
        words += self.cache.words()
        return [*words, "--subdir", self.subdir] if self.subdir else words


class Startup(msgspec.Struct, frozen=True, kw_only=True):
    """The mount options that the mount daemon needs only at startup."""

    wait_s: int = WAIT_S
    """How long to wait for the cluster to come up."""
    seal: bool = False
    """Whether to make the local directory underneath the mount point immutable.

    See `cfs.fs.gateway.fuse.seal`.
    """
    noexec: bool = False
    nosymfollow: bool = False

    def kernel_flags(self) -> frozenset[str]:
        """Return the mount options that the kernel enforces."""
        return frozenset(name for name in KERNEL_FLAGS if getattr(self, name))

    def encode(self) -> str:
        """Encode these options for the environment variable `CFS_MOUNT_OPTIONS`."""
        sealed = ["seal"] if self.seal else []
        return ",".join([f"wait={self.wait_s}", *sealed, *sorted(self.kernel_flags())])


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """A parsed mount option string."""

    view: View
    startup: Startup
    binding: str = ""
    metrics: str = ""
    remount: bool = False
    ignored: tuple[str, ...] = ()
    """The unsupported mount options that are ignored under `mount -s` (sloppy)."""


_SWITCHES: dict[str, tuple[str, bool]] = {
    "ro": ("read_only", True),
    "read_only": ("read_only", True),
    "rw": ("read_only", False),
    "root_squash": ("root_squash", True),
    "no_root_squash": ("root_squash", False),
    "noatime": ("noatime", True),
    "atime": ("noatime", False),
    "relatime": ("noatime", False),
    "suid": ("suid", True),
    "allow_suid": ("suid", True),  # mount(8) does not pass `suid` and `dev` on
    "nosuid": ("suid", False),
    "dev": ("dev", True),
    "allow_dev": ("dev", True),
    "nodev": ("dev", False),
    "noexec": ("noexec", True),
    "exec": ("noexec", False),
    "nosymfollow": ("nosymfollow", True),
    "symfollow": ("nosymfollow", False),
    "seal": ("seal", True),
    "noseal": ("seal", False),
    "exclusive": ("exclusive", True),
    "renumber_inodes": ("renumber", True),
    "nocontrol": ("no_control", True),
    "no_control": ("no_control", True),
    "control": ("no_control", False),
    "remount": ("remount", True),
}
"""The field and value that each flag-style mount option sets."""
_ALWAYS_APPLIED = {
    "defaults",
    "async",
    "diratime",
    "nostrictatime",
    "nolazytime",
    "nomand",
    "noiversion",
    "loud",
    "default_permissions",
}
_FOR_MOUNT_ITSELF = re.compile(
    r"auto|noauto|_netdev|nofail|(no)?(users?|owner|group)|(user|comment|u?helper)=.*|[xX]-.*"
)
"""Options that mount(8) or systemd have applied already."""
_FROM_MOUNT_TABLE = re.compile(r"allow_other|seclabel|(user_id|group_id)=\d+")
"""Options that mount(8) copies from the kernel's table into a remount."""
_ALTERNATIVES = {
    "sync": "open files with O_SYNC instead",
    "dirsync": "call fsync on the directory instead",
    "strictatime": "use relatime or noatime",
    "nodiratime": "use noatime",
    "allow_other": "add user_allow_other to /etc/fuse.conf",
}
_OPTION = re.compile(r'(?:"[^"]*"|[^,])+')
"""Matches one mount option; double quotes protect commas, as in libmount."""


def parse(text: str, *, sloppy: bool = False, seal: bool = False, others: bool = True) -> Options:
    """Parse a mount option string. Raises ConfigurationError for an option that cannot be applied.

    With `sloppy`, such options are returned instead. `seal` is that option's default. `others`
    tells whether the mount will be open to other users, as `allow_other` demands.
    """
    values: dict[str, Any] = {"seal": seal}
    unapplied = [option for option in _OPTION.findall(text) if not _apply(option, values)]
    unsupported = [
        option
        for option in unapplied
        if not (option == "nodiratime" and values.get("noatime"))
        and not (option == "allow_other" and others)
        and not (values.get("remount") and _FROM_MOUNT_TABLE.fullmatch(option))
    ]
    if unsupported and not sloppy:
        advice = _ALTERNATIVES.get(unsupported[0], "see cfs-mount-helper(1) for the options")
        raise ConfigurationError(f"the mount option {unsupported[0]} is not supported; {advice}")
    values["cache"] = CacheSettings.parse(values.get("cache_dir", ""), values.get("cache_size", ""))
    return Options(
        view=View(**_select(values, View.__struct_fields__)),
        startup=Startup(**_select(values, Startup.__struct_fields__)),
        ignored=tuple(unsupported),
        **_select(values, ("binding", "metrics", "remount")),
    )


def startup_from_environment() -> Startup:
    """Return the mount options in the environment variable `CFS_MOUNT_OPTIONS`.

    Raises ConfigurationError.
    """
    text = os.environ.get(VARIABLE, "")
    options = parse(text)
    if options != Options(view=View(), startup=options.startup):
        raise ConfigurationError(
            f"{VARIABLE}={text}: it takes only wait=SECONDS, seal, noexec and nosymfollow; pass "
            "the other options to 'cfs mount'"
        )
    return options.startup


def parse_wait(text: str) -> int:
    """Return the seconds in `90`, `90s` or `5m`. Raises ConfigurationError."""
    return int(text) if text.isascii() and text.isdigit() else parse_duration(text)


def _apply(option: str, values: dict[str, Any]) -> bool:
    """Parse one mount option into a dictionary of settings; return False if it is unknown."""
    name, has_value, value = option.partition("=")
    if len(value) > 1 and value[0] == value[-1] == '"':
        value = value[1:-1]
    name = name.replace("-", "_")
    if not has_value and (switch := _SWITCHES.get(name)):
        values[switch[0]] = switch[1]
    elif name in {"subdir", "metrics", "binding", "wait", "cache_dir", "cache_size"}:
        if not value:
            raise ConfigurationError(f"the mount option {name} needs a value; write {name}=VALUE")
        values.update({"wait_s": parse_wait(value)} if name == "wait" else {name: value})
    else:
        return option in _ALWAYS_APPLIED or bool(_FOR_MOUNT_ITSELF.fullmatch(option))
    return True


def _select(values: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    return {name: values[name] for name in names if name in values}
