"""Describes how a release was built: SLSA provenance v1 in an in-toto statement, signed as DSSE."""

from __future__ import annotations

import base64
import json
import os
import platform
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from cfs.fs.node.release import sha256_of
from tools.shell import git

PAYLOAD_TYPE = "application/vnd.in-toto+json"
_TIME = "%Y-%m-%dT%H:%M:%SZ"


def statement(directory: Path, repository: Path, version: str, started: datetime) -> dict[str, Any]:
    """Return the provenance of all files in a directory."""
    ref = f"refs/tags/v{version}"
    commit = git("rev-parse", "HEAD", repository=repository)
    source = {"name": "source", "digest": {"gitCommit": commit}}
    builder = "urn:cfs:builder:local"
    run = {"startedOn": started.strftime(_TIME), "finishedOn": datetime.now(UTC).strftime(_TIME)}
    if os.environ.get("GITHUB_ACTIONS"):
        project = "{GITHUB_SERVER_URL}/{GITHUB_REPOSITORY}".format_map(os.environ)
        source["uri"] = f"git+{project}@{ref}"
        builder = "{GITHUB_SERVER_URL}/{GITHUB_WORKFLOW_REF}".format_map(os.environ)
        run["invocationId"] = f"{project}/actions/runs/{os.environ['GITHUB_RUN_ID']}"
    return {
        "_type": "https://in-toto.io/Statement/v1",
        "subject": [_resource(path) for path in sorted(directory.iterdir())],
        "predicateType": "https://slsa.dev/provenance/v1",
        "predicate": {
            "buildDefinition": {
                "buildType": "urn:cfs:build:make-release:v1",
                "externalParameters": {"ref": ref},
                "internalParameters": {
                    "system": platform.freedesktop_os_release()["PRETTY_NAME"],
                    "machine": platform.machine(),
                },
                "resolvedDependencies": [source, _resource(repository / "requirements.lock")],
            },
            "runDetails": {"builder": {"id": builder}, "metadata": run},
        },
    }


def envelope(content: dict[str, Any], sign: Callable[[bytes], bytes]) -> dict[str, Any]:
    """Wrap a statement in a DSSE envelope; `sign` returns a signature in base64."""
    payload = json.dumps(content).encode()
    signed = f"DSSEv1 {len(PAYLOAD_TYPE)} {PAYLOAD_TYPE} {len(payload)} ".encode() + payload
    return {
        "payloadType": PAYLOAD_TYPE,
        "payload": base64.b64encode(payload).decode(),
        "signatures": [{"keyid": "", "sig": sign(signed).decode()}],
    }


def _resource(path: Path) -> dict[str, Any]:
    return {"name": path.name, "digest": {"sha256": sha256_of(path)}}
