"""Generates the table in `docs/recovered-state.md` from the declarations of the recoveries."""

from __future__ import annotations

from pathlib import Path

from cfs.core.recoveries import STATES, Recovery

PAGE = Path("docs/recovered-state.md")
_BEGIN, _END = "<!-- `make man` writes this table -->\n", "<!-- to here -->\n"


def page(text: str) -> str:
    """Return the page with its table and notes updated."""
    before, _, rest = text.partition(_BEGIN)
    _, _, after = rest.partition(_END)
    rows = [["State", *Recovery], *([s.name, *map(s.outcome, Recovery)] for s in STATES)]
    head, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    table = "".join((head, "|---" * len(rows[0]) + "|\n", *body))
    notes = "".join(f"* **{s.name[0].upper()}{s.name[1:]}.** {s.note}\n" for s in STATES if s.note)
    return f"{before}{_BEGIN}\n{table}\n{notes}\n{_END}{after}"
