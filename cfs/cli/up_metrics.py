"""`cfs up --metrics`: assigns metrics addresses and writes the Prometheus configuration.

STATE/prometheus.yml           its configuration
STATE/prometheus-targets.json  the addresses, kept from one start to the next
STATE/prometheus-rules.yml     the alert rules

If the user has a file with one of these names, all three are in STATE/cfs-metrics.

The addresses go to the processes as an option: nothing is written into `cfs.toml`, which an older
version may have to read again.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from cfs.fs.disk.whole import make_directory, write_whole
from cfs.fs.display.escaping import quoted
from cfs.fs.metrics import alerts
from cfs.fs.node.process import configuration_of
from cfs.fs.node.quantity import parse_address

HOST = "127.0.0.1"
CONFIGURATION = "prometheus.yml"
TARGETS = "prometheus-targets.json"
RULES = "prometheus-rules.yml"
SPARE_DIRECTORY = "cfs-metrics"
ANSWER_S = 1.0
_RULES_START = b"# Alert rules for Prometheus, "
"""The rules differ between releases, so only their first words identify them."""
_TEXT = f"""\
global: {{scrape_interval: 5s, evaluation_interval: 5s}}
rule_files: [{RULES}]
scrape_configs:
  - job_name: cfs
    file_sd_configs: [{{files: [{TARGETS}]}}]
"""


class Addresses:
    """The `/metrics` addresses of the processes in a `cfs up` state directory."""

    def __init__(self, state: Path, free_port: Callable[[Collection[int]], int]) -> None:
        self._state = state
        self._free_port = free_port
        spare = state / SPARE_DIRECTORY
        self._directory = spare if (spare / TARGETS).exists() or _has_foreign_file(state) else state
        self._chosen = _saved(spare) or _saved(state)

    def choose(self, names: Iterable[str]) -> dict[str, str]:
        """Assign each process its configured address, its previous one, or a free port."""
        ports = {configuration_of(f.parent).node.port for f in self._state.glob("*/cfs.toml")}
        addresses: dict[str, str] = {}
        for name in names:
            configured = configuration_of(self._state / name).metrics.listen
            if configured:
                self._chosen[name] = configured
            elif name not in self._chosen:
                taken = {parse_address(chosen)[1] for chosen in self._chosen.values()}
                self._chosen[name] = f"{HOST}:{self._free_port(ports | taken)}"
            addresses[name] = self._chosen[name]
        return addresses

    def write(self) -> list[str]:
        """Write the Prometheus files, and return usage hints to print."""
        files = {
            TARGETS: _targets(self._chosen),
            RULES: alerts.text(),
            CONFIGURATION: _TEXT,
        }
        make_directory(self._directory, mode=0o755)
        for name, text in files.items():
            write_whole(self._directory / name, text.encode(), mode=0o644)
        silent = [
            name for name, address in sorted(self._chosen.items()) if not _is_listening(address)
        ]
        lines = [f"watch: prometheus --config.file={quoted(self._directory / CONFIGURATION)}"]
        if silent:
            lines.append(
                f"! {', '.join(silent)} already ran without metrics: run cfs down, then "
                "cfs up --metrics"
            )
        return lines


def _saved(directory: Path) -> dict[str, str]:
    """Return the addresses in a directory's list of targets; none unless `cfs up` wrote it."""
    try:
        text = (directory / TARGETS).read_text()
        saved = {each["labels"]["instance"]: each["targets"][0] for each in json.loads(text)}
        return saved if text == _targets(saved) else {}
    except (OSError, ValueError, LookupError, TypeError):
        return {}


def _targets(chosen: dict[str, str]) -> str:
    targets = [
        {"targets": [address], "labels": {"instance": name}}
        for name, address in sorted(chosen.items())
    ]
    return json.dumps(targets, indent=1) + "\n"


def _has_foreign_file(state: Path) -> bool:
    """Return whether the user has written or edited one of the Prometheus files."""
    if not _saved(state):  # `cfs up` writes the targets first
        return any(os.path.lexists(state / name) for name in (TARGETS, RULES, CONFIGURATION))
    configuration, rules = state / CONFIGURATION, state / RULES
    if configuration.exists() and configuration.read_bytes() != _TEXT.encode():
        return True
    return rules.exists() and not rules.read_bytes().startswith(_RULES_START)


def _is_listening(address: str) -> bool:
    host, port = parse_address(address)
    try:
        socket.create_connection((host or HOST, port), ANSWER_S).close()
    except OSError:
        return False
    return True
