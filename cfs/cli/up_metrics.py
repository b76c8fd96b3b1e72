"""`cfs up --metrics`: assigns metrics addresses and writes the Prometheus configuration.

STATE/prometheus.yml           its configuration
STATE/prometheus-targets.json  the addresses, kept from one start to the next
STATE/prometheus-rules.yml     the alert rules

The addresses go to the processes as an option: nothing is written into `cfs.toml`, which an older
version may have to read again.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Collection, Iterable
from pathlib import Path

from cfs.fs.disk.whole import write_whole
from cfs.fs.display.escaping import quoted
from cfs.fs.metrics import alerts
from cfs.fs.node.process import configuration_of
from cfs.fs.node.quantity import parse_address

HOST = "127.0.0.1"
CONFIGURATION = "prometheus.yml"
TARGETS = "prometheus-targets.json"
RULES = "prometheus-rules.yml"
ANSWER_S = 1.0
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
        self._chosen: dict[str, str] = {}
        if (state / TARGETS).exists():
            for target in json.loads((state / TARGETS).read_text()):
                self._chosen[target["labels"]["instance"]] = target["targets"][0]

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
        targets = [
            {"targets": [address], "labels": {"instance": name}}
            for name, address in sorted(self._chosen.items())
        ]
        files = {
            TARGETS: json.dumps(targets, indent=1) + "\n",
            RULES: alerts.text(),
            CONFIGURATION: _TEXT,
        }
        for name, text in files.items():
            write_whole(self._state / name, text.encode(), mode=0o644)
        silent = [
            name for name, address in sorted(self._chosen.items()) if not _is_listening(address)
        ]
        lines = [f"watch: prometheus --config.file={quoted(self._state / CONFIGURATION)}"]
        if silent:
            lines.append(
                f"! {', '.join(silent)} already ran without metrics: run cfs down, then "
                "cfs up --metrics"
            )
        return lines


def _is_listening(address: str) -> bool:
    host, port = parse_address(address)
    try:
        socket.create_connection((host or HOST, port), ANSWER_S).close()
    except OSError:
        return False
    return True
