"""Prints, as JSON, what the role needs to know about a machine. It changes nothing."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

ROLES = ("meta", "storage", "client", "gateway", "admin")
QUERY = ("/usr/bin/dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", "cfs")
ARCHITECTURE = ("/usr/bin/dpkg", "--print-architecture")

files = {role: Path("/var/lib/cfs", role, "cfs.toml") for role in ROLES}
joined = {role: tomllib.loads(file.read_text()) for role, file in files.items() if file.exists()}
package = subprocess.run(QUERY, capture_output=True, text=True, check=False)  # noqa: S603
state, _, version = package.stdout.partition(" ")


def entries(role: str, name: str, member: str) -> list[dict]:
    """Return the list in one of a node's JSON files, or nothing if there is no such file."""
    file = files[role].with_name(name)
    return json.loads(file.read_text())[member] if file.exists() else []


def address(role: str) -> str:
    """Return the host at which the cluster knows a node, which a pending move has not changed."""
    host = joined[role].get("node", {}).get("host", "")
    moves = entries(role, "moves", "moves")
    return next((move["old"][0] for move in moves if move["new"][0] == host), host)


machine = {
    "addresses": sorted({address(role) for role in ("meta", "storage") if role in joined} - {""}),
    "drained_disks": [
        d["path"] for d in entries("storage", "disks.json", "disks") if d.get("removed")
    ],
    "version": version if state == "installed" else "",
    "architecture": subprocess.check_output(ARCHITECTURE, text=True).strip(),  # noqa: S603
    "joined": list(joined),
    "disks": joined.get("storage", {}).get("storage", {}).get("disks", []),
    "gateway_uid": files["gateway"].parent.stat().st_uid if "gateway" in joined else 0,
    "gateway_name": joined.get("gateway", {}).get("node", {}).get("name", ""),
    "has_time_daemon": any(Path("/usr/lib/systemd/ntp-units.d").glob("*.list"))
    or Path("/usr/sbin/ntpd").exists(),
}
json.dump(machine, sys.stdout)
