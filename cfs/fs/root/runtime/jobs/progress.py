"""Formats a background job's progress for the status and for commands."""

from __future__ import annotations

from cfs.core.api.admin import Job

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def progress_text(job: Job) -> str:
    """Format a background job's progress as one phrase."""
    unit, result = job.unit, job.result
    parts = [amount(job.done, unit)]
    if job.total:
        share = min(100, 100 * job.done // job.total)
        parts = [f"{share} %, {amount(job.done, unit)} of {amount(job.total, unit)}"]
    if job.speed:
        parts.append(f"{amount(job.speed, unit)}/s")
    if job.eta_s is not None:
        parts.append(f"{job.eta_s} s left")
    if job.findings:
        parts.append(f"{job.findings} findings")
    if "mended" in result:
        parts.append(f"{result['mended']} repaired")
    if "found_again" in result:
        parts.append(f"{result['found_again']} found again, {result['missing']} permanently lost")
    if job.message:
        parts.append(job.message)
    return ", ".join(parts)


def amount(value: float, unit: str = "bytes") -> str:
    """Format a number of bytes, or of other units, for display."""
    if unit != "bytes":
        return f"{value:.0f} {unit}"
    power = 0
    while value >= 1024 and power < len(_UNITS) - 1:
        value /= 1024
        power += 1
    return f"{value:.1f} {_UNITS[power]}" if power else f"{value:.0f} {_UNITS[0]}"
