"""Prints, as JSON, what the role needs to know about a machine. It changes nothing."""

import json
import subprocess
import sys
import tomllib
from pathlib import Path

ROLES = ("meta", "storage", "client", "gateway", "admin")
QUERY = ("/usr/bin/dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", "cfs")

files = {role: Path("/var/lib/cfs", role, "cfs.toml") for role in ROLES}
joined = {role: tomllib.loads(file.read_text()) for role, file in files.items() if file.exists()}
package = subprocess.run(QUERY, capture_output=True, text=True, check=False)  # noqa: S603
state, _, version = package.stdout.partition(" ")
machine = {
    "version": version if state == "installed" else "",
    "joined": list(joined),
    "disks": joined.get("storage", {}).get("storage", {}).get("disks", []),
    "gateway_uid": files["gateway"].parent.stat().st_uid if "gateway" in joined else 0,
    "has_time_daemon": any(Path("/usr/lib/systemd/ntp-units.d").glob("*.list"))
    or Path("/usr/sbin/ntpd").exists(),
}
json.dump(machine, sys.stdout)
