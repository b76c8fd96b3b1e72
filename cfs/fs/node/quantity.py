"""Parsers for the sizes, rates, durations and addresses in options and `cfs.toml`.

They accept the common forms (`10G`, `10 GiB`, `1,5 TB`, `1 000 000`; `7d`, `1h30m`, `2 weeks`) and
refuse ambiguous ones (`1,500 G`, or `30` as a duration). K is 1024, as in `ls -h` and `df -h`, even
for counts.
"""

from __future__ import annotations

import ipaddress
import re
import time
import unicodedata
from datetime import datetime

from cfs.core.api.cluster import FRAGMENTS_MAX, Profile
from cfs.core.errors import CfsError

PORT_MAX = 65535
HOST_MAX = 253
NAME_MAX = 255
"""Maximum length of a member name in bytes, limited by `cfs.net.certificates`."""
_SCALE = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40, "P": 1 << 50}
_TIMES_S = {
    "s": 1,
    "sec": 1,
    "secs": 1,
    "second": 1,
    "seconds": 1,
    "m": 60,
    "min": 60,
    "mins": 60,
    "minute": 60,
    "minutes": 60,
    "h": 3600,
    "hr": 3600,
    "hrs": 3600,
    "hour": 3600,
    "hours": 3600,
    "d": 86_400,
    "day": 86_400,
    "days": 86_400,
    "w": 604_800,
    "week": 604_800,
    "weeks": 604_800,
    "mo": 2_628_000,
    "month": 2_628_000,
    "months": 2_628_000,
    "y": 31_536_000,
    "year": 31_536_000,
    "years": 31_536_000,
}
_NUMBER = r"\d(?:[\d., _']*\d)?\s*"


class ConfigurationError(CfsError):
    """An option or configuration value is invalid; the message names it and the remedy."""

    exit_code = 2


def parse_size(text: str) -> int:
    """Parse a size: `10G`, `10 GiB`, `1,5 TB`, `500 bytes`. Raises ConfigurationError."""
    return _bytes(text, "size", "10G, 1.5T, 800K or a number of bytes")


def parse_rate(text: str) -> int:
    """Parse `50M`, `1.5GiB/s`, `0` or `none` as bytes per second (0 is unlimited).

    Raises ConfigurationError.
    """
    if _normalised(text).lower() == "none":
        return 0
    bare = re.sub(r"\s*(/\s*s(ec(ond)?)?|ps)$", "", _normalised(text), flags=re.IGNORECASE)
    return _bytes(bare, "rate", "50M, 1.5G, 800K (per second) or none", typed=text)


def optional_rate(text: str | None) -> int | None:
    """Parse a rate like `parse_rate`, or return None if none was given."""
    return parse_rate(text) if text else None


def rate_text(rate: int) -> str:
    """Format a rate in bytes per second, such as `50M/s`."""
    if rate == 0:
        return "none"
    for unit in ("", "K", "M", "G", "T"):
        if rate < 1024 * _SCALE[unit] or unit == "T":
            return f"{rate / _SCALE[unit]:.4g}{unit or 'B'}/s"
    raise AssertionError


def parse_count(text: str) -> int:
    """Parse a count: `100000`, `1 000 000`, `2M`. Raises ConfigurationError."""
    match = re.fullmatch(rf"({_NUMBER})([KMGT]?)", _normalised(text), re.IGNORECASE)
    if match is None:
        raise ConfigurationError(f"'{text}' is not a number; write 100000, 500K or 2M")
    return _to_int(_number(match[1], text) * _SCALE[match[2].upper()], text)


def parse_duration(text: str) -> int:
    """Parse a duration into seconds: `7d`, `1h30m`, `2 weeks`. Raises ConfigurationError."""
    plain = _normalised(text)
    parts = re.findall(rf"({_NUMBER})([a-zA-Z]+)[\s,]*", plain)
    rest = re.sub(rf"({_NUMBER})([a-zA-Z]+)[\s,]*", "", plain)
    wrong = [unit for _, unit in parts if unit == "M" or unit.lower() not in _TIMES_S]
    if not parts or rest or wrong:  # M: minutes or months
        raise ConfigurationError(f"'{text}' is not a duration; write 6mo, 7d, 12h, 30m or 1h30m")
    times = (_number(number, text) * _TIMES_S[unit.lower()] for number, unit in parts)
    return _to_int(sum(times), text)


def parse_age(text: str) -> int:
    """Parse a duration, or the time since a local date such as `2025-06-30`, into seconds.

    Raises ConfigurationError.
    """
    plain = _normalised(text)
    if not re.match(r"\d{4}-", plain):
        return parse_duration(text)
    try:
        age_s = time.time() - datetime.fromisoformat(plain).timestamp()
    except (ValueError, OverflowError):
        raise ConfigurationError(f"'{text}' is not a date; write YEAR-MM-DD") from None
    if age_s < 0:
        raise ConfigurationError(f"'{text}' is in the future; give an earlier date")
    return int(age_s)


def parse_fraction(text: str) -> float:
    """Parse a fraction: `0.8` or `80%`. Raises ConfigurationError."""
    match = re.fullmatch(r"([\d.,]+)\s*(%?)", _normalised(text))
    share = _number(match[1], text) / (100 if match[2] else 1) if match else -1.0
    if not 0 <= share <= 1:
        raise ConfigurationError(f"'{text}' is not a fraction; write 0.8 or 80%")
    return share


def check_port(port: int) -> int:
    """Validate a TCP port number. Raises ConfigurationError."""
    if not 1 <= port <= PORT_MAX:
        raise ConfigurationError(f"{port} is not a valid port; choose one from 1 to {PORT_MAX}")
    return port


def parse_host(text: str) -> str:
    """Parse a host name or IP address without a port. Raises ConfigurationError."""
    host = _normalised(text)
    bare = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    try:
        return str(ipaddress.ip_address(bare.partition("%")[0])) and bare
    except ValueError:
        pass
    labels = host.removesuffix(".").split(".")
    if len(host) > HOST_MAX or not all(re.fullmatch(r"[\w-]{1,63}", label) for label in labels):
        raise ConfigurationError(
            f"'{text}' is not a host; write only a name or address, such as "
            "node1.example or 192.0.2.1"
        )
    if labels[-1].isdigit():
        raise ConfigurationError(f"'{text}' is not an IP address; write 192.0.2.1 or 2001:db8::1")
    return host


def parse_address(text: str) -> tuple[str, int]:
    """Parse a listen address: `192.0.2.1:9100`, `[::1]:9100`, or `:9100` for all addresses.

    Raises ConfigurationError.
    """
    host, colon, port = _normalised(text).rpartition(":")
    number = int(port) if re.fullmatch(r"\d{1,5}", port) else 0
    bare = ":" in host and not host.startswith("[")  # IPv6 without brackets is ambiguous
    if not colon or bare or not 1 <= number <= PORT_MAX:
        raise ConfigurationError(
            f"'{text}' is not a listen address; write HOST:PORT, such as "
            "127.0.0.1:9100, [::1]:9100, or :9100 for every address of this machine"
        )
    return "" if host in {"", "*"} else parse_host(host), number


def parse_name(text: str, what: str = "name") -> str:
    """Read the name of a cluster, node or client. Raises ConfigurationError."""
    name = text.strip()
    if not name or len(name.encode(errors="replace")) > NAME_MAX or not name.isprintable():
        raise ConfigurationError(
            f"'{text}' is not a valid {what}; use 1 to {NAME_MAX} bytes of printable characters"
        )
    return name


def parse_profile(text: str) -> Profile:
    """Parse an erasure profile, `DATA+PARITY`. Raises ConfigurationError."""
    match = re.fullmatch(r"(\d+)\s*\+\s*(\d+)", _normalised(text))
    if match is None:
        raise ConfigurationError(f"'{text}' is not an erasure profile; write it as 2+1, 4+2 or 8+3")
    profile = Profile(int(match[1]), int(match[2]))
    if profile.data < 1 or profile.total > FRAGMENTS_MAX:
        raise ConfigurationError(
            f"{text} is invalid: a profile has 1 or more data fragments and "
            f"{FRAGMENTS_MAX} at most with parity; common profiles are 2+1 and 4+2"
        )
    if profile.data > 1 and not profile.parity:
        raise ConfigurationError(
            f"{text} has no parity: losing one node would lose all data; write "
            f"{profile.data}+1, or 1+0 for one copy on a single storage node"
        )
    return profile


def profile_for(storages: int) -> Profile:
    """Return the default erasure profile for a number of storage nodes."""
    if storages >= 6:
        return Profile(4, 2)
    return Profile(2, 1) if storages >= 3 else Profile(1, max(0, storages - 1))


def _bytes(text: str, what: str, forms: str, *, typed: str = "") -> int:
    typed = typed or text
    match = re.fullmatch(
        rf"({_NUMBER})(?:([KMGTP]?)(?:i?B)?|bytes?)", _normalised(text), re.IGNORECASE
    )
    if match is None:
        raise ConfigurationError(f"'{typed}' is not a {what}; write {forms}")
    return _to_int(_number(match[1], typed) * _SCALE[(match[2] or "").upper()], typed)


def _normalised(text: str) -> str:
    """Normalise Unicode look-alikes, such as full-width digits and no-break spaces."""
    return unicodedata.normalize("NFKC", text).strip()


def _number(text: str, typed: str) -> float:
    """Parse a number with a decimal point or comma and optional thousands separators.

    Raises ConfigurationError where a comma may be either.
    """
    digits = text.strip()
    marks = re.sub(r"\d", "", digits)
    if re.fullmatch(r"\d+(\.\d+)?", digits):
        return float(digits)
    if re.fullmatch(r"[1-9]\d{0,2},\d{3}", digits):
        whole, _, rest = digits.partition(",")
        raise ConfigurationError(
            f"'{typed}' may be {whole}{rest} or {whole}.{rest}: write one of these"
        )
    if re.fullmatch(r"\d+,\d+", digits):
        return float(digits.replace(",", "."))
    grouped = re.fullmatch(r"(\d{1,3}(?:([., _'])\d{3})(?:\2\d{3})*)(?:([.,])(\d+))?", digits)
    if grouped is None or grouped[2] == grouped[3] or (marks == "." and not grouped[3]):
        raise ConfigurationError(f"'{typed}' holds no number; write it as 1500 or 1.5")
    return float(re.sub(r"\D", "", grouped[1]) + "." + (grouped[4] or "0"))


def _to_int(value: float, typed: str) -> int:
    """Truncate a quantity that the user typed to an integer; refuse a non-integer below 10.

    Such a value suggests a missing unit.
    """
    if value < 10 and value != int(value):
        raise ConfigurationError(f"'{typed}' is not a whole number; is a unit missing?")
    return int(value)
