"""Alert rules for Prometheus: one for each kind of problem that `cfs status` names, and a few more.

What the root group's leader finds wrong is shown as `cfs_cluster_problems`, whichever node leads,
so a rule joins all nodes of a cluster. The labels `job` and `cluster` are those that the scrape
configuration gives. While no node leads, nothing shows those series; the rules then use the last
value, so that an alert neither resolves nor starts its waiting time again.
"""

from __future__ import annotations

import json
from collections.abc import Iterator

import msgspec

from cfs.fs.metrics import table
from cfs.fs.root.health import kinds
from cfs.fs.root.health.kinds import DAY_S, HOUR_S, KINDS, MINUTE_S, Kind, Severity

_HEAD = """\
# Alert rules for Prometheus, made from the product's own list of problems: docs/metrics.md.
# Severity: critical (somebody, at once), warning (today), info (nobody is to be woken).
groups:
  - name: cfs
    rules:
"""
_EACH = "job, cluster"
_HOLD = "30m:15s"
"""How long the last value of a leader stands in, and how finely it is searched for."""
_MORE = "; cfs status names what is concerned"


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """An alert."""

    name: str
    severity: Severity
    expression: str
    after_s: int
    fact: str
    action: str
    summary: str = ""
    """The fact with labels of the expression, as Prometheus writes them; else just the fact."""


def rules() -> Iterator[Rule]:
    """Yield every rule: of what is watched first, then of problems in the order of `kinds`."""
    yield from _OF_PROCESSES
    yield from _OF_SITES
    for kind in KINDS:
        expression, summary = _SPECIAL.get(kind, (_problem(kind), ""))
        yield Rule(
            name="Cfs" + "".join(word.capitalize() for word in kind.name.split("_")),
            severity=kind.severity,
            expression=expression,
            after_s=kind.after_s,
            fact=kind.fact,
            action=kind.action,
            summary=summary,
        )


def text() -> str:
    """Give the rules file."""
    return _HEAD + "".join(map(_written, rules()))


def span(seconds: int) -> str:
    """Write a time as Prometheus does: `30s`, `5m`, `1d`."""
    for unit, length in (("d", DAY_S), ("h", HOUR_S), ("m", MINUTE_S)):
        if seconds and not seconds % length:
            return f"{seconds // length}{unit}"
    return f"{seconds}s"


def _problem(kind: Kind) -> str:
    return _held(f'max by ({_EACH}) ({table.PROBLEMS.name}{{kind="{kind.name}"}})') + " > 0"


def _held(value: str) -> str:
    """Extend an expression over the leader's series by its last value while there is no leader."""
    return (
        f"({value} or last_over_time(({value})[{_HOLD}]) unless on ({_EACH}) {table.HEALTH.name})"
    )


def _written(rule: Rule) -> str:
    summary = rule.summary or rule.fact
    wait = f"        for: {span(rule.after_s)}\n" if rule.after_s else ""
    return (
        f"      - alert: {rule.name}\n"
        f"        expr: {rule.expression}\n{wait}"
        f"        labels: {{severity: {rule.severity}}}\n"
        "        annotations:\n"
        f"          summary: {json.dumps(summary[0].upper() + summary[1:])}\n"
        f"          description: {json.dumps(rule.action + _MORE)}\n"
    )


_SPECIAL = {
    kinds.NODE_DOWN: (
        _held(  # a node that is back has to count as 0, or its last value would be 1
            f'max by ({_EACH}, name, role) ({table.NODES.name}{{state="down"}} or '
            f"0 * {table.NODES.name})"
        )
        + " > 0",
        "{{ $labels.role }} node {{ $labels.name }} is down",
    ),
    kinds.READS_REFUSED: (
        f"increase({table.READS_REFUSED.name}[1h]) > 0",
        "a disk of {{ $labels.instance }} gave wrong bytes; readers got the right ones from others",
    ),
}
"""Kinds whose alert can say more: its expression, and what is so."""
_OF_SITES = (
    Rule(
        name="CfsSiteLagHigh", severity=Severity.CRITICAL, after_s=MINUTE_S,
        expression=_held(f"max by ({_EACH}) ({table.SITE_LAG.name})") + f" > {HOUR_S}",
        fact="the secondary site is more than an hour behind",
        action="cfs site status says why",
    ),
    Rule(
        name="CfsSiteFailover", severity=Severity.WARNING, after_s=0,
        expression=(
            f"max by ({_EACH}) (max_over_time({table.SITE_TERM.name}[1h])) > "
            f"min by ({_EACH}) (min_over_time({table.SITE_TERM.name}[1h]))"
        ),
        fact="the sites changed roles within the last hour",
        action="cfs admin events shows the failover",
    ),
)  # fmt: skip
_OF_PROCESSES = (
    Rule(
        name="CfsNotAnswering", severity=Severity.WARNING, after_s=MINUTE_S,
        expression='up{job=~"cfs.*"} == 0',
        fact="a process does not answer",
        summary="{{ $labels.instance }} does not answer",
        action="see whether the process runs, and its log",
    ),
    Rule(
        name="CfsNoLeader", severity=Severity.CRITICAL, after_s=MINUTE_S,
        expression=(  # of each cluster that is watched, or of none
            'count by (cluster) (up{job=~"cfs.*"}) unless on (cluster) '
            f'count by (cluster) ({table.HEALTH.name}) or absent(up{{job=~"cfs.*"}})'
        ),
        fact="no metadata node leads the cluster, or none is watched",
        action="start the metadata nodes",
    ),
    Rule(
        name="CfsFilesWait", severity=Severity.CRITICAL, after_s=MINUTE_S,
        expression=f"{table.SILENT.name} > 15",
        fact="the cluster does not answer a mount or gateway: programs wait",
        summary="programs that use {{ $labels.instance }} wait: the cluster does not answer it",
        action="see the network between it and the metadata and storage nodes",
    ),
    Rule(
        name="CfsChangesLost", severity=Severity.CRITICAL, after_s=0,
        expression=f"{table.LOST.name} > 0",
        fact="a mount or gateway was cut off for long, and lost what programs had written",
        summary="{{ $labels.instance }} lost what programs had written: it was cut off for long",
        action="its log names the files; cfs umount and cfs mount end this",
    ),
    Rule(
        name="CfsS3Errors", severity=Severity.WARNING, after_s=0,
        expression=f'increase({table.S3_ERRORS.name}{{status=~"5..",status!="501"}}[15m]) > 0',
        fact="an S3 gateway answers requests with server errors",
        summary="{{ $labels.instance }} answers S3 requests with status {{ $labels.status }}",
        action="search its log for s3_request_failed and http_answer_failed",
    ),
)  # fmt: skip
