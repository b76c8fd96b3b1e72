"""Converts S3 lifecycle rules between XML and `settings.ExpiryRule`.

A rule with unsupported elements is refused, because applying only part of it could delete too much.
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
    """Parse the rules of a lifecycle configuration. Raises S3Error."""
    rules = [read_rule(element) for element in tree.all("Rule")]
    if not 0 < len(rules) <= RULES_MAX:
        raise S3Error("MalformedXML", f"a lifecycle configuration must have 1 to {RULES_MAX} rules")
    if len({rule.id for rule in rules}) < len(rules):
        raise S3Error("InvalidArgument", "rule IDs must be unique")
    return rules


def read_rule(tree: Tree) -> ExpiryRule:
    """Parse one lifecycle rule. Raises S3Error."""
    _check_filter(tree)
    if tree.get("Status").strip() not in {"Enabled", "Disabled"}:
        raise S3Error("MalformedXML", "Status must be Enabled or Disabled")
    fields: dict[str, Any] = {"id": tree.get("ID", ""), "prefix": tree.get("Prefix", "")}
    fields["enabled"] = tree.get("Status").strip() == "Enabled"
    fields["old_form"] = bool(tree.all("Prefix"))
    for element in tree.all("Filter"):
        inside = element.all("And")[0] if element.all("And") else element
        fields["prefix"] = inside.get("Prefix", fields["prefix"])
        fields["tags"] = tags_in(inside, TAGS_MAX)
        fields["larger"] = _number(inside, "ObjectSizeGreaterThan")
        fields["not_empty"] = bool(inside.all("ObjectSizeGreaterThan")) and not fields["larger"]
        fields["smaller"] = _number(inside, "ObjectSizeLessThan", minimum=1)
    for element in tree.all("Expiration"):
        fields["days"] = _number(element, "Days", minimum=1)
        fields["date_ms"] = _date_ms(element.get("Date", "").strip())
        fields["markers"] = element.flag("ExpiredObjectDeleteMarker")
    for element in tree.all("NoncurrentVersionExpiration"):
        fields["versions_days"] = _number(element, "NoncurrentDays", minimum=1)
        fields["versions_kept"] = _number(element, "NewerNoncurrentVersions", minimum=1)
    for element in tree.all("AbortIncompleteMultipartUpload"):
        fields["uploads_days"] = _number(element, "DaysAfterInitiation", minimum=1)
    rule = ExpiryRule(**fields)
    _validate(rule)
    if not rule.id:
        digest = hashlib.sha256(msgspec.json.encode(rule)).hexdigest()
        rule = msgspec.structs.replace(rule, id=digest[:48])
    return rule


def _validate(rule: ExpiryRule) -> None:
    if len(rule.id) > ID_CHARACTERS_MAX:
        raise S3Error("InvalidArgument", f"an ID has at most {ID_CHARACTERS_MAX} characters")
    if rule.versions_kept and not rule.versions_days:
        raise S3Error("MalformedXML", "NewerNoncurrentVersions requires NoncurrentDays")
    if not any((rule.days, rule.date_ms, rule.markers, rule.versions_days, rule.uploads_days)):
        raise S3Error("MalformedXML", "a rule must specify at least one action")
    if rule.uploads_days and (rule.tags or rule.larger or rule.not_empty or rule.smaller):
        raise S3Error(
            "InvalidRequest",
            "AbortIncompleteMultipartUpload cannot be combined with a tag or size filter",
        )


def _check_filter(rule: Tree) -> None:
    """Refuse an S3 lifecycle rule that selects its objects in two ways. Raises MalformedXML."""
    if rule.all("Prefix") and rule.all("Filter"):
        raise S3Error("MalformedXML", "a rule has either a Prefix or a Filter, not both")
    if any(len(element.all()) > 1 for element in rule.all("Filter")):
        raise S3Error("MalformedXML", "a Filter has one condition; put several inside <And>")


def _number(tree: Tree, name: str, minimum: int = 0) -> int:
    if not tree.all(name):
        return 0
    text = tree.get(name).strip()
    number = read_decimal(text)
    if number is None or number < minimum:
        raise S3Error(
            "InvalidArgument", f"{name} must be an integer of at least {minimum}, not {text}"
        )
    return number


def _date_ms(text: str) -> int:
    if not text:
        return 0
    try:
        date = datetime.fromisoformat(text)
    except ValueError:
        raise S3Error("MalformedXML", f"{text} is not a valid date") from None
    date = date if date.tzinfo else date.replace(tzinfo=UTC)
    at_ms = int(date.timestamp() * 1000)
    if at_ms % DAY_MS or not FIRST_S <= at_ms // 1000 <= LAST_S:
        raise S3Error("InvalidArgument", "Date must be midnight UTC, in the years 1 to 9999")
    return at_ms


def rule_elements(rule: ExpiryRule) -> list[tuple[str, Content]]:
    """Return the XML elements of an S3 lifecycle rule, in the form that the client sent."""
    elements: list[tuple[str, Content]] = [
        ("ID", rule.id),
        ("Status", "Enabled" if rule.enabled else "Disabled"),
        ("Prefix", rule.prefix) if rule.old_form else ("Filter", _filter(rule)),
    ]
    expiration: list[tuple[str, Content]] = [("Days", rule.days)] if rule.days else []
    if rule.date_ms:
        expiration.append(("Date", xml_date(rule.date_ms * 1_000_000)))
    if rule.markers:
        expiration.append(("ExpiredObjectDeleteMarker", True))
    if expiration:
        elements.append(("Expiration", expiration))
    if rule.versions_days:
        kept = [("NewerNoncurrentVersions", rule.versions_kept)] if rule.versions_kept else []
        elements.append(
            ("NoncurrentVersionExpiration", [("NoncurrentDays", rule.versions_days), *kept])
        )
    if rule.uploads_days:
        abort: list[tuple[str, Content]] = [("DaysAfterInitiation", rule.uploads_days)]
        elements.append(("AbortIncompleteMultipartUpload", abort))
    return elements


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
