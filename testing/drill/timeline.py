"""The chart of a drill: acknowledged appends, outages, and each node's leadership and faults."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from html import escape
from itertools import pairwise
from typing import Final

from .drill import Report

OUTAGE_S: Final = 0.25
"""The longest time without an acknowledgement that is not shown as an outage."""
STYLE: Final = """
main { max-width: 1120px; }
section > h2 { margin-bottom: 8px; }
section > ul { display: grid; gap: 8px; }
.timeline { overflow-x: auto; }
.timeline svg { display: block; width: 100%; min-width: 720px; margin-top: 8px; }
svg text { fill: var(--ink-3); font-size: 11px; }
svg .name { fill: var(--ink); font-size: 12.5px; font-weight: 500; }
svg .outage { fill: var(--bad); stroke: var(--sheet); stroke-width: 4; paint-order: stroke;
  font-weight: 600; }
.grid { stroke: var(--line); }
.during { fill: var(--sunken); }
.appends { fill: var(--ink); fill-opacity: .08; stroke: var(--ink); stroke-width: 1.5; }
.silence { fill: var(--bad); opacity: .16; }
.struck { fill: none; stroke: var(--bad); stroke-width: 1.5; }
.swatch.struck { border: 1.5px solid var(--bad); background: none; }
.swatch.silence { background: var(--bad); }
"""

_WIDTH, _LEFT, _RIGHT = 1080, 52, 1064
_TOP, _BASE = 20, 160
_ROWS, _ROW = 176, 28
_BINS: Final = 240
_STEPS_S: Final = (1, 2, 5, 10, 30, 60, 300, 600)
_TICKS_MAX: Final = 12
_DIGIT: Final = 7


def render_timeline(report: Report) -> str:
    """Return the chart as an HTML figure."""
    nodes = _nodes_shown(report)
    bottom = _ROWS + _ROW * len(nodes)
    parts = (
        *_draw_faults(report, nodes, bottom),
        *_draw_appends(report),
        *_draw_outages(report),
        *_draw_leaders(report, nodes),
        *_draw_time_axis(report, bottom + 16),
    )
    label = "Acknowledged appends, faults and leaders over time"
    shape = f'viewBox="0 0 {_WIDTH} {bottom + 22}" role="img" aria-label="{label}"'
    legend = {
        "ink": "acknowledged appends",
        "silence": "none",
        "node-1": "leads",
        "struck": "has a fault",
    }
    swatches = (
        f'<span><i class="swatch {style}"></i>{text}</span>' for style, text in legend.items()
    )
    caption = f'<figcaption><span class="legend">{"".join(swatches)}</span></figcaption>'
    return f'<figure class="chart timeline">{caption}<svg {shape}>{"".join(parts)}</svg></figure>'


def _nodes_shown(report: Report) -> list[str]:
    """Return the nodes that led, or that had a fault."""
    led = {name for _, name in report.seen.leaders.values()}
    return sorted(led.union(*(event.nodes for event in report.events)))


def _draw_faults(report: Report, nodes: list[str], bottom: int) -> Iterator[str]:
    for number, event in enumerate(report.events, 1):
        left, right = _x(report, event.began_s), _x(report, event.ended_s)
        text = f"<title>{number}: {escape(event.fault)}</title>"
        yield _svg_rect("during", left, right, 0, bottom, text)
        if right - left > _DIGIT * len(str(number)):
            yield _svg_text((left + right) / 2, 12, str(number), anchor="middle")
        for node in event.nodes:
            top = _ROWS + _ROW * nodes.index(node)
            yield _svg_rect("struck", left + 1, right - 1, top + 3, _ROW - 6, text)


def _draw_appends(report: Report) -> Iterator[str]:
    bin_s = report.seconds / _BINS
    counts = Counter(int(each.ended / bin_s) for each in report.seen.acknowledged())
    most = max(counts.values(), default=1)
    unit = 10 ** (len(str(int(most / bin_s))) - 1)
    for rate in range(0, int(most / bin_s) + 1, unit):
        y = _BASE - (_BASE - _TOP) * rate * bin_s / most
        yield f'<path class="grid" d="M{_LEFT} {y:.1f}H{_RIGHT}"/>'
        yield _svg_text(_LEFT - 8, y + 4, f"{rate:,}/s" if rate else "0", anchor="end")
    heights = (_BASE - (_BASE - _TOP) * counts[number] / most for number in range(_BINS))
    width = (_RIGHT - _LEFT) / _BINS
    points = "L".join(f"{_LEFT + (i + 0.5) * width:.1f} {y:.1f}" for i, y in enumerate(heights))
    yield f'<path class="appends" d="M{_LEFT} {_BASE}L{points}L{_RIGHT} {_BASE}"/>'


def _draw_outages(report: Report) -> Iterator[str]:
    free_from = 0.0
    for began, ended in report.seen.gaps(0, report.seconds):
        if ended - began > OUTAGE_S:
            left, right = _x(report, began), _x(report, ended)
            yield _svg_rect("silence", left, right, _TOP, _BASE - _TOP)
            text = f"{ended - began:.1f} s"
            middle, half = (left + right) / 2, _DIGIT * len(text) / 2
            if middle - half > free_from:
                yield _svg_text(middle, _TOP + 14, text, "outage", "middle")
                free_from = middle + half


def _draw_leaders(report: Report, nodes: list[str]) -> Iterator[str]:
    for nth, node in enumerate(nodes):
        yield _svg_text(_LEFT - 8, _ROWS + _ROW * (nth + 0.5) + 4, node, "name", "end")
    led = sorted((at, term, name) for term, (at, name) in report.seen.leaders.items())
    for (began, term, name), (ended, *_) in pairwise([*led, (report.seconds, 0, "")]):
        nth = nodes.index(name)
        text = f"<title>{escape(name)} leads in term {term}</title>"
        colour = f'style="fill: var(--node-{nth % 7 + 1})"'
        top = _ROWS + _ROW * nth + 8
        yield _svg_rect("leads", _x(report, began), _x(report, ended), top, _ROW - 16, text, colour)


def _draw_time_axis(report: Report, y: float) -> Iterator[str]:
    fitting = (step for step in _STEPS_S if report.seconds / step <= _TICKS_MAX)
    for second in range(0, int(report.seconds) + 1, next(fitting, _STEPS_S[-1])):
        yield _svg_text(_x(report, second), y, f"{second} s", anchor="middle")


def _x(report: Report, second: float) -> float:
    return _LEFT + (_RIGHT - _LEFT) * min(1.0, second / report.seconds)


def _svg_rect(
    style: str,
    left: float,
    right: float,
    top: float,
    height: float,
    inner: str = "",
    more: str = "",
) -> str:
    shape = f'x="{left:.1f}" width="{max(1.0, right - left):.1f}" y="{top}" height="{height}"'
    return f'<rect class="{style}" {shape} rx="2" {more}>{inner}</rect>'


def _svg_text(x: float, y: float, text: str, style: str = "", anchor: str = "start") -> str:
    where = f'x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"'
    return f'<text class="{style}" {where}>{escape(text)}</text>'
