"""The table of the webhooks that receive bucket notifications, and the checks of its entries.

Each site has its own table, because receivers seldom outlive their site. No error message contains
a URL's path, a token or a secret.
"""

from __future__ import annotations

import re
import ssl
from collections.abc import Iterable

import msgspec
import trio

from cfs.core.api.volumes import DEFAULT_NAME
from cfs.core.errors import Malformed, NotFound
from cfs.core.formats import Format
from cfs.core.ids import DEFAULT_VOLUME
from cfs.core.kv import Reader
from cfs.core.levels import NOTIFICATIONS
from cfs.core.root import volumes
from cfs.fs.notifications.rules import TARGET_NAME
from cfs.fs.root.notifications import signing
from cfs.fs.root.runtime.tables import StoredTable
from cfs.net.http import routes, webhook

TARGETS_MAX = 100
"""The root leader runs a worker for each, with its own connections and pages of events."""
CA_BYTES_MAX = 32 << 10
_TOKEN = re.compile(r"([!-~]{1,32} )?[!-~]{1,4000}")


class Target(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A webhook, with the fields of `admin.TargetAdd`."""

    name: str
    url: str
    secret: str
    volumes: dict[str, int]
    """When each admitted volume was created. A later one of the same name is not admitted."""
    token: str = ""
    ca: str = ""

    def admits(self, state: Reader, volume: int) -> bool:
        """Return whether the buckets of a volume may use this target."""
        if volume == DEFAULT_VOLUME:
            return DEFAULT_NAME in self.volumes
        found = volumes.find(state, volume)
        return found is not None and self.volumes.get(found.name) == found.created_ms


_FORMAT = Format(
    "the table of notification targets", "events are not delivered", levels=(NOTIFICATIONS,)
)
TARGETS = StoredTable("targets", list[Target], _FORMAT, feature="a notification target")


def require(targets: Iterable[Target], name: str) -> Target:
    """Return the target with a name. Raises NotFound."""
    for target in targets:
        if target.name == name:
            return target
    raise NotFound(f"there is no target {name}; see cfs s3 target list")


def admitted(state: Reader, names: Iterable[str]) -> dict[str, int]:
    """Return the value of `Target.volumes` for names of volumes. Raises NotFound."""
    return {
        name: 0 if name == DEFAULT_NAME else volumes.require(state, name).created_ms
        for name in sorted(names)
    }


async def check(target: Target) -> None:
    """Raise Malformed unless all fields of a target can be applied."""
    if not TARGET_NAME.fullmatch(target.name):
        raise Malformed(
            f"{target.name!r} cannot name a target: use up to 64 letters, digits, '.', '-' and '_'"
        )
    url = webhook.parse(target.url)
    signing.key_of(target.secret)
    if not target.volumes:
        raise Malformed(f"no volume may use the target {target.name}; name one with --volume")
    if target.token and not _TOKEN.fullmatch(target.token):
        raise Malformed("the token must be one word of ASCII, or a scheme and such a word")
    if target.token and url.username is not None:
        raise Malformed("the URL has a user, which excludes a token; omit one of them")
    if target.ca:
        await _check_ca(target.ca, url.scheme)


async def _check_ca(ca: str, scheme: str) -> None:
    if scheme != "https":
        raise Malformed("a CA applies only to HTTPS; use an https:// URL, or omit the CA")
    if len(ca) > CA_BYTES_MAX or "PRIVATE KEY" in ca:
        raise Malformed(f"the CA must be certificates only, of at most {CA_BYTES_MAX >> 10} KiB")
    try:
        await trio.to_thread.run_sync(routes.trusting, ca)
    except (ssl.SSLError, ValueError, TypeError):
        raise Malformed("the CA is not a certificate; give a file in PEM format") from None
