#!/usr/bin/env python3
"""Draws the panels of a dashboard from what a store answers to their queries, as one SVG: Grafana's view without a Grafana.

usage: telemetry-picture.py --store http://127.0.0.1:9090 --from UNIX --to UNIX [--moment UNIX=TEXT]... [DASHBOARD.json] > picture.svg

The store is Prometheus or whatever answers its `query_range`. Each moment is a line through all panels. A panel with one number
shows the last one, and below it the colour that it had at each time.
"""
import argparse
import json
import math
import re
import time
import urllib.parse
import urllib.request
from html import escape
from pathlib import Path

OVERVIEW = Path(__file__).resolve().parents[2] / "deploy" / "grafana" / "overview.json"
COLUMN, ROW, GAP, HEAD = 50, 27, 8, 16
# As light and dark backgrounds want them: both sets are told apart by those who see no red or no green.
LINES = (("#0b62a8", "#6cb4f5"), ("#c2500a", "#ff9d5c"), ("#2b7a3d", "#74d68a"), ("#8a3fa0", "#d79bea"), ("#8a6d00", "#e5c94b"),
         ("#b3245e", "#ff8fb6"))
LEVELS = {"green": "#2f8f46", "orange": "#d9730d", "red": "#c4162a", "blue": "#1f60c4"}
STYLE = """
text { font: 11px system-ui, sans-serif; fill: #24292f } .title { font-weight: 600; font-size: 12px } .narrow { font-weight: 600 } .small { fill: #57606a }
.page { fill: #f4f5f5 } .panel { fill: #fff; stroke: #d5d8dc } .grid { stroke: #e6e8ea } .moment { stroke: #57606a; stroke-dasharray: 3 3 }
.number, .badge { fill: #fff; font-weight: 600 } .number { font-size: 20px } .mark { fill: #57606a } path { fill: none; stroke-width: 1.5 }
"""
DARK = """text { fill: #d8d9da } .small { fill: #9fa7b3 } .page { fill: #111217 } .panel { fill: #181b1f; stroke: #2c3235 }
.grid { stroke: #2c3235 } .moment { stroke: #9fa7b3 } .number { fill: #fff } .badge { fill: #111217 } .mark { fill: #9fa7b3 }"""


def arguments():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("dashboard", nargs="?", type=Path, default=OVERVIEW)
    parser.add_argument("--store", required=True, help="URL before /api/v1/query_range")
    parser.add_argument("--from", dest="start", type=float, required=True)
    parser.add_argument("--to", dest="end", type=float, required=True)
    parser.add_argument("--step", type=int, default=2, help="seconds between two points")
    parser.add_argument("--rate-interval", default="10s", help="what $__rate_interval becomes; four scrapes or more")
    parser.add_argument("--moment", action="append", default=[], metavar="UNIX=TEXT", help="a time to mark, and what happened then")
    return parser.parse_args()


class Picture:
    """The SVG while it grows, and the time that all panels share."""

    def __init__(self, given):
        self.given, self.parts = given, []
        moments = (moment.partition("=") for moment in given.moment)
        self.moments = sorted((float(at), text) for at, _, text in moments)

    def add(self, text):
        self.parts.append(text)

    def text(self, x, y, text, kind="", anchor="start"):
        self.add(f'<text x="{x:.0f}" y="{y:.0f}" class="{kind}" text-anchor="{anchor}">{escape(text)}</text>')

    def x(self, at, left, width):
        return left + width * (at - self.given.start) / (self.given.end - self.given.start)

    def series(self, target):
        """What the store answers to a query: each line's legend and points. Grafana leaves a gap where a point is missing."""
        expr = target["expr"].replace("${sample_interval}", f"{self.given.step}s")
        ask = {"query": expr.replace("$__rate_interval", self.given.rate_interval),
               "start": self.given.start, "end": self.given.end, "step": self.given.step}
        with urllib.request.urlopen(f"{self.given.store}/api/v1/query_range?{urllib.parse.urlencode(ask)}", timeout=30) as answer:
            result = json.load(answer)["data"]["result"]
        for one in result:
            legend = re.sub(r"{{(\w+)}}", lambda label, of=one: of["metric"].get(label[1], ""), target.get("legendFormat", ""))
            points = [(float(at), float(value)) for at, value in one["values"] if math.isfinite(float(value))]
            if points:
                yield legend, points


def shown(value, unit, step=None):
    """A value with its unit, as short as the distance between two ticks allows."""
    if unit == "percentunit":
        return f"{value * 100:.{0 if (step or 1) >= 0.01 else 1}f} %"
    units = {"s": ((1, " s"), (1e-3, " ms"), (1e-6, " µs")), "bytes": ((2**30, " GiB"), (2**20, " MiB"), (2**10, " KiB"), (1, " B")),
             "Bps": ((1e9, " GB/s"), (1e6, " MB/s"), (1e3, " kB/s"), (1, " B/s")), "iops": ((1e3, "k/s"), (1, "/s")), "ops": ((1, "/s"),)}
    scales = units.get(unit, ((1e6, "M"), (1e3, "k"), (1, "")))
    factor, name = next((scale for scale in scales if abs(value) >= scale[0] * 0.9999), scales[-1])
    return f"{value / factor:.3g}{name}" if value else "0"


def tick_step(top, unit):
    """The distance of about four ticks: 1, 2 or 5 times a power of ten, or of two for bytes."""
    if unit == "bytes":
        return 2.0 ** math.ceil(math.log2(top / 4))
    power = 10 ** math.floor(math.log10(top / 4))
    return next(power * n for n in (1, 2, 5, 10) if power * n * 4 >= top * 0.999)


def moments(picture, left, top, width, height, badges):
    for number, (at, _) in enumerate(picture.moments, 1):
        x = picture.x(at, left, width)
        picture.add(f'<path class="moment" d="M{x:.1f} {top}v{height}"/>')
        if badges:
            picture.add(f'<circle class="mark" cx="{x:.1f}" cy="{top}" r="7"/>')
            picture.text(x, top + 4, str(number), "badge", "middle")


def number_panel(picture, panel, left, top, width, height):
    """The last value on its colour, and a band with the colours that it had."""
    defaults = panel["fieldConfig"]["defaults"]
    steps = defaults["thresholds"]["steps"]
    words = {value: one["text"] for mapping in defaults.get("mappings", []) for value, one in mapping["options"].items()}
    mapped = {float(value): one.get("color") for mapping in defaults.get("mappings", []) for value, one in mapping["options"].items()}
    colour = lambda value: LEVELS[mapped.get(value) or [step["color"] for step in steps if step["value"] is None or value >= step["value"]][-1]]
    points = next((points for target in panel["targets"] for _, points in picture.series(target)), [])
    picture.text(left + 8, top + 16, panel["title"], "narrow")
    last = points[-1][1] if points and picture.given.end - points[-1][0] < picture.given.step else -math.inf
    words["-inf"] = "No data"
    picture.add(f'<rect x="{left + 8}" y="{top + 25}" width="{width - 16}" height="{height - 55}" rx="3" fill="{colour(last)}"/>')
    picture.text(left + width / 2, top + 25 + (height - 55) / 2 + 7, words.get(f"{last:g}", f"{last:g}"), "number", "middle")
    band, begin = height - 22, 0
    for i, (at, value) in enumerate(points):
        following = points[i + 1] if i + 1 < len(points) else None
        if following and colour(following[1]) == colour(value) and following[0] - at < picture.given.step * 1.5:
            continue
        x = [picture.x(min(one, picture.given.end), left + 8, width - 16) for one in (points[begin][0], at + picture.given.step)]
        picture.add(f'<rect x="{x[0]:.1f}" y="{top + band}" width="{x[1] - x[0]:.1f}" height="12" fill="{colour(value)}"/>')
        begin = i + 1
    moments(picture, left + 8, top + band - 3, width - 16, 18, False)


def graph_panel(picture, panel, left, top, width, height):
    unit, step = panel["fieldConfig"]["defaults"]["unit"], picture.given.step
    lines = sorted(line for target in panel["targets"] for line in picture.series(target))
    picture.text(left + 10, top + 18, panel["title"], "title")
    x, y, w, h = left + 62, top + 42, width - 76, height - 84
    most = max((value for _, points in lines for _, value in points), default=0) or 1
    tick = tick_step(most, unit)
    highest = tick * math.ceil(most / tick * 0.9999)
    for n in range(round(highest / tick) + 1):
        at = y + h - h * n * tick / highest
        picture.add(f'<path class="grid" d="M{x} {at:.1f}h{w}"/>')
        picture.text(x - 6, at + 4, shown(n * tick, unit, tick), "small", "end")
    minute = 60 * max(1, round((picture.given.end - picture.given.start) / 360))
    for at in range(math.ceil(picture.given.start / minute) * minute, int(picture.given.end) + 1, minute):
        picture.text(picture.x(at, x, w), y + h + 15, time.strftime("%H:%M", time.gmtime(at)), "small", "middle")
    moments(picture, x, y - 8, w, h + 8, True)
    if not lines:
        picture.text(x + w / 2, y + h / 2, "No data", "small", "middle")
    legend = x
    for n, (name, points) in enumerate(lines):
        path, before = "", -math.inf
        for at, value in points:
            move = "L" if at - before < step * 1.5 else "M"
            path += f"{move}{picture.x(at, x, w):.1f} {y + h - h * value / highest:.1f}"
            before = at
        picture.add(f'<path class="line{n % len(LINES)}" d="{path}"/>')
        picture.add(f'<path class="line{n % len(LINES)}" stroke-width="3" d="M{legend} {y + h + 30}h12"/>')
        picture.text(legend + 16, y + h + 34, name)
        legend += 30 + 6.2 * len(name)


def draw(given):
    picture, panels = Picture(given), json.loads(given.dashboard.read_text())["panels"]
    width = 24 * COLUMN + GAP
    head = HEAD + 18 * (len(picture.moments) + 1)
    bottom = head + ROW * max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel in panels) + GAP
    light, dark = ("".join(f".line{n} {{ stroke: {line[of]} }} " for n, line in enumerate(LINES)) for of in (0, 1))
    picture.add(f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {bottom}" width="{width}" height="{bottom}">')
    picture.add(f"<style>{STYLE}{light}@media (prefers-color-scheme: dark) {{ {DARK} {dark} }}</style>")
    picture.add(f'<rect class="page" width="{width}" height="{bottom}"/>')
    title = json.loads(given.dashboard.read_text())["title"]
    span = [time.strftime(form, time.gmtime(at)) for form, at in (("%Y-%m-%d %H:%M:%S", given.start), ("%H:%M:%S UTC", given.end))]
    picture.text(GAP + 4, HEAD + 8, f"{title}, {' to '.join(span)}", "title")
    for number, (at, text) in enumerate(picture.moments, 1):
        y = HEAD + 8 + 18 * number
        picture.add(f'<circle class="mark" cx="{GAP + 12}" cy="{y - 4}" r="7"/>')
        picture.text(GAP + 12, y, str(number), "badge", "middle")
        picture.text(GAP + 26, y, f"{time.strftime('%H:%M:%S', time.gmtime(at))}  {text}")
    for panel in panels:
        place = panel["gridPos"]
        left, top = GAP + place["x"] * COLUMN, head + place["y"] * ROW
        size = place["w"] * COLUMN - GAP, place["h"] * ROW - GAP
        picture.add(f'<rect class="panel" x="{left}" y="{top}" width="{size[0]}" height="{size[1]}" rx="3"/>')
        (number_panel if panel["type"] == "stat" else graph_panel)(picture, panel, left, top, *size)
    return "\n".join([*picture.parts, "</svg>"])


print(draw(arguments()))
