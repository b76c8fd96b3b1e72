"""Time series charts as self-contained SVG."""

from __future__ import annotations

import html
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#6a3d9a", "#555555")
LEFT, RIGHT, TOP, BOTTOM = 52, 8, 8, 20

Points = Sequence[tuple[float, float]]
Span = tuple[float, float, str]


def chart(
    lines: Mapping[str, Sequence[Points]],
    *,
    end: float,
    format_value: Callable[[float], str],
    spans: Iterable[Span] = (),
    size: tuple[int, int] = (920, 220),
    log: bool = False,
) -> str:
    """Draw named time series from 0 to `end` seconds, with one piece per process lifetime.

    `format_value` formats a value. `spans` are (start, end, label) and are shaded behind the lines.
    """
    width, height = size
    values = [v for pieces in lines.values() for points in pieces for _, v in points] or [1.0]
    ticks = _powers(min(values), max(values)) if log else _steps(max(values))
    scale = math.log10 if log else float
    low, high = scale(ticks[0]), scale(ticks[-1])

    def x(at: float) -> float:
        return LEFT + (width - LEFT - RIGHT) * at / end

    def y(value: float) -> float:
        part = (scale(value) - low) / (high - low)
        return height - BOTTOM - (height - TOP - BOTTOM) * part

    elements = [
        f'<svg viewBox="0 0 {width} {height}" width="{width}" height="{height}" role="img">'
    ]
    for began, until, text in spans:
        elements.append(
            f'<rect class="span" x="{x(began):.1f}" y="{TOP}" height="{height - TOP - BOTTOM}" '
            f'width="{max(1.0, x(until) - x(began)):.1f}"><title>{html.escape(text)}</title></rect>'
        )
    for tick in ticks:
        at = f"{y(tick):.1f}"
        elements.append(f'<path class="grid" d="M{LEFT} {at}H{width - RIGHT}"/>')
        elements.append(
            f'<text x="{LEFT - 5}" y="{at}" dy="4" class="y">{format_value(tick)}</text>'
        )
    for minute in _minutes(end, 4 if width < 400 else 10):
        position = f'x="{x(minute * 60):.1f}" y="{height - 5}"'
        elements.append(f'<text {position} class="x">{minute:g} min</text>')
    for (name, pieces), colour in zip(lines.items(), itertools.cycle(COLOURS), strict=False):
        for points in pieces:
            path = "L".join(f"{x(at):.1f} {y(value):.1f}" for at, value in points)
            elements.append(
                f'<path class="line" stroke="{colour}" d="M{path}">'
                f"<title>{html.escape(name)}</title></path>"
            )
    return "".join([*elements, "</svg>"])


def legend(names: Iterable[str]) -> str:
    """Return an HTML legend that maps colours to series names."""
    entries = zip(names, itertools.cycle(COLOURS), strict=False)
    marks = (f'<span><i style="background:{c}"></i>{html.escape(n)}</span>' for n, c in entries)
    return f'<p class="legend">{"".join(marks)}</p>'


def _steps(highest: float) -> list[float]:
    """Return four to six round axis ticks from 0 to at least `highest`."""
    rough = max(highest, 1e-9) / 4
    power = 10.0 ** math.floor(math.log10(rough))
    step = next(power * n for n in (1, 2, 2.5, 5, 10) if power * n >= rough)
    return [step * n for n in range(math.ceil(highest / step) + 1)]


def _powers(lowest: float, highest: float) -> list[float]:
    first = math.floor(math.log10(lowest))
    last = max(first + 1, math.ceil(math.log10(highest)))
    return [10.0**n for n in range(first, last + 1)]


def _minutes(end: float, count: int) -> list[float]:
    steps = (0.5, 1, 2, 5, 10, 20, 30, 60, 120, 240, 480, 960)
    step = next((s for s in steps if end / 60 / s <= count), 1440)
    return [step * n for n in range(1, int(end / 60 / step) + 1)]
