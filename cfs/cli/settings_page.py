"""Generates the table in `docs/settings.md` from the declarations of the cluster settings."""

from __future__ import annotations

from pathlib import Path

from cfs.core.root.settings import SETTINGS, Setting, SettingsRecord, Unit

PAGE = Path("docs/settings.md")
_BEGIN, _END = "<!-- `make man` writes this table -->\n", "<!-- to here -->\n"


def page(text: str) -> str:
    """Return the page with its table updated."""
    before, _, rest = text.partition(_BEGIN)
    _, _, after = rest.partition(_END)
    head = "| Setting | Default | Range | Meaning |\n|---|---|---|---|\n"
    rows = "".join(_row(name, setting) for name, setting in SETTINGS.items())
    return f"{before}{_BEGIN}\n{head}{rows}\n{_END}{after}"


def _row(name: str, setting: Setting) -> str:
    default, low, high = (
        _amount(value, setting.unit)
        for value in (getattr(SettingsRecord(), name), setting.low, setting.high)
    )
    limits = f"{low} to {high}"
    if setting.choices:
        default, limits = "`auto`", " or ".join(map(str, setting.choices))
    sentences = [f"{setting.meaning[0].upper()}{setting.meaning[1:]}.", setting.detail]
    return f"| `{name}` | {default} | {limits} | {' '.join(filter(None, sentences))} |\n"


def _amount(value: float, unit: Unit) -> str:
    """Format a value in the largest unit that divides it."""
    if not value or unit in (Unit.COUNT, Unit.DAYS):
        return f"{value:,g}"
    if unit == Unit.FRACTION:
        return f"{100 * value:g} %"
    times = {"d": 86_400, "h": 3600, "min": 60}
    rates = {"TiB/s": 1 << 40, "GiB/s": 1 << 30, "MiB/s": 1 << 20, "KiB/s": 1 << 10}
    larger, smallest = (rates, "B/s") if unit == Unit.RATE else (times, "s")
    name = next((name for name, factor in larger.items() if value % factor == 0), smallest)
    return f"{value / larger.get(name, 1):g} {name}"
