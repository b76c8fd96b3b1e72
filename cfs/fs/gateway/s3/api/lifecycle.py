"""Lifecycle rules as S3 writes them, and what is kept of them (`settings.ExpiryRule`).

A rule that says more than is carried out here is refused: half of it could remove too much.
"""

from __future__ import annotations

import hashlib
from datetime import UTC, datetime
from typing import Any

import msgspec

from cfs.fs.gateway.s3.objects.settings import DAY_MS, ExpiryRule
from cfs.fs.gateway.s3.protocol.conditions import FIRST_S, LAST_S, xml_date
from cfs.fs.gateway.s3.protocol.documents import Content, Tree
from cfs.fs.gateway.s3.protocol.errors import S3Error
from cfs.fs.gateway.s3.protocol.scalars import read_decimal
from cfs.fs.gateway.s3.protocol.tagging import TAGS_MAX, tags_in

RULES_MAX = 1000
ID_CHARACTERS_MAX = 255


def read_rules(tree: Tree) -> list[ExpiryRule]:
    """Read the rules of a document. Raises S3Error."""
    rules = [_rule(one) for one in tree.all("Rule")]
    if not 0 < len(rules) <= RULES_MAX:
        raise S3Error("MalformedXML", f"give 1 to {RULES_MAX} rules")
    if len({rule.id for rule in rules}) < len(rules):
        raise S3Error("InvalidArgument", "two rules have one ID")
    return rules


def _rule(tree: Tree) -> ExpiryRule:
    _check_filter(tree)
    if tree.get("Status").strip() not in {"Enabled", "Disabled"}:
        raise S3Error("MalformedXML", "Status is Enabled or Disabled")
    found: dict[str, Any] = {"id": tree.get("ID", ""), "prefix": tree.get("Prefix", "")}
    found["enabled"] = tree.get("Status").strip() == "Enabled"
    found["old_form"] = bool(tree.all("Prefix"))
    for one in tree.all("Filter"):
        inside = one.all("And")[0] if one.all("And") else one
        found["prefix"] = inside.get("Prefix", found["prefix"])
        found["tags"] = tags_in(inside, TAGS_MAX)
        found["larger"] = _number(inside, "ObjectSizeGreaterThan")
        found["not_empty"] = bool(inside.all("ObjectSizeGreaterThan")) and not found["larger"]
        found["smaller"] = _number(inside, "ObjectSizeLessThan", least=1)
    for one in tree.all("Expiration"):
        found["days"] = _number(one, "Days", least=1)
        found["date_ms"] = _date_ms(one.get("Date", "").strip())
        found["markers"] = one.flag("ExpiredObjectDeleteMarker")
    for one in tree.all("NoncurrentVersionExpiration"):
        found["versions_days"] = _number(one, "NoncurrentDays", least=1)
        found["versions_kept"] = _number(one, "NewerNoncurrentVersions", least=1)
    for one in tree.all("AbortIncompleteMultipartUpload"):
        found["uploads_days"] = _number(one, "DaysAfterInitiation", least=1)
    rule = ExpiryRule(**found)
    _check_sense(rule)
    if not rule.id:
        digest = hashlib.sha256(msgspec.json.encode(rule)).hexdigest()
        rule = msgspec.structs.replace(rule, id=digest[:48])
    return rule


def _check_sense(rule: ExpiryRule) -> None:
    if len(rule.id) > ID_CHARACTERS_MAX:
        raise S3Error("InvalidArgument", f"an ID has at most {ID_CHARACTERS_MAX} characters")
    if rule.versions_kept and not rule.versions_days:
        raise S3Error("MalformedXML", "NewerNoncurrentVersions stands beside NoncurrentDays")
    if not any((rule.days, rule.date_ms, rule.markers, rule.versions_days, rule.uploads_days)):
        raise S3Error("MalformedXML", "a rule says what goes when")
    if rule.uploads_days and (rule.tags or rule.larger or rule.not_empty or rule.smaller):
        raise S3Error("InvalidRequest", "uploads that nobody ends have neither tags nor a size")


def _check_filter(rule: Tree) -> None:
    """Refuse a rule that selects its objects in two ways. Raises MalformedXML."""
    if rule.all("Prefix") and rule.all("Filter"):
        raise S3Error("MalformedXML", "a rule has either a Prefix or a Filter, not both")
    if any(len(one.all()) > 1 for one in rule.all("Filter")):
        raise S3Error("MalformedXML", "a Filter has one condition; put several inside <And>")


def _number(tree: Tree, name: str, least: int = 0) -> int:
    if not tree.all(name):
        return 0
    text = tree.get(name).strip()
    number = read_decimal(text)
    if number is None or number < least:
        raise S3Error("InvalidArgument", f"{name} is a number from {least} on, not {text}")
    return number


def _date_ms(text: str) -> int:
    if not text:
        return 0
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise S3Error("MalformedXML", f"{text} is no date") from None
    moment = moment if moment.tzinfo else moment.replace(tzinfo=UTC)
    at_ms = int(moment.timestamp() * 1000)
    if at_ms % DAY_MS or not FIRST_S <= at_ms // 1000 <= LAST_S:
        raise S3Error("InvalidArgument", "Date is midnight in UTC, in the years 1 to 9999")
    return at_ms


def rule_elements(rule: ExpiryRule) -> list[tuple[str, Content]]:
    """Give a rule as it was sent."""
    found: list[tuple[str, Content]] = [
        ("ID", rule.id), ("Status", "Enabled" if rule.enabled else "Disabled"),
        ("Prefix", rule.prefix) if rule.old_form else ("Filter", _filter(rule)),
    ]  # fmt: skip
    expiration: list[tuple[str, Content]] = [("Days", rule.days)] if rule.days else []
    if rule.date_ms:
        expiration.append(("Date", xml_date(rule.date_ms * 1_000_000)))
    if rule.markers:
        expiration.append(("ExpiredObjectDeleteMarker", True))
    if expiration:
        found.append(("Expiration", expiration))
    if rule.versions_days:
        kept = [("NewerNoncurrentVersions", rule.versions_kept)] if rule.versions_kept else []
        found.append(
            ("NoncurrentVersionExpiration", [("NoncurrentDays", rule.versions_days), *kept])
        )
    if rule.uploads_days:
        said: list[tuple[str, Content]] = [("DaysAfterInitiation", rule.uploads_days)]
        found.append(("AbortIncompleteMultipartUpload", said))
    return found


def _filter(rule: ExpiryRule) -> Content:
    inside: list[tuple[str, Content]] = []
    inside += [("Tag", [("Key", k), ("Value", v)]) for k, v in rule.tags.items()]
    sizes = ("ObjectSizeGreaterThan", rule.larger), ("ObjectSizeLessThan", rule.smaller)
    inside += [(name, size) for name, size in sizes if size]
    if rule.not_empty:
        inside.append(("ObjectSizeGreaterThan", 0))
    if rule.prefix or not inside:
        inside.insert(0, ("Prefix", rule.prefix))
    return [("And", inside)] if len(inside) > 1 else inside
