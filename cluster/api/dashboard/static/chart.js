// Time series charts and the Gantt chart. They are made of elements, so they follow the page's theme.
import { useEffect, useRef, useState } from "./hooks.js";
import { brief, clockTime, duration, pointTime, rate, secondTime } from "./format.js";
import { html } from "./html.js";

const HEIGHT = 114;
const FOOT = 18;

const steps = (highest) => {
  const size = 10 ** Math.floor(Math.log10(highest));
  return [1, 1.5, 2, 3, 4, 5, 6, 8, 10].map((n) => n * size).find((top) => top >= highest);
};

/** Returns the SVG paths of a line and of the area below it. Missing values leave gaps. */
function paths(values, x, y) {
  const stretches = [];
  values.forEach((value, at) => {
    if (value == null) return;
    if (at === 0 || values[at - 1] == null) stretches.push([]);
    stretches.at(-1).push([x(at), y(value)]);
  });
  const line = stretches.map((points) => `M${points.join("L")}`).join("");
  const area = stretches.map((points) => `M${points[0][0]},${y(0)}L${points.join("L")}L${points.at(-1)[0]},${y(0)}Z`);
  return { line, area: area.join("") };
}

function useWidth(ref) {
  const [width, set] = useState(0);
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => set(Math.round(entry.contentRect.width)));
    observer.observe(ref.current);
    return () => observer.disconnect();
  }, []);
  return width;
}

/** The fewest steps shown. A new cluster's short history is stretched to the full width. */
const SHORTEST = 30;

const MARKS_HEIGHT = 20;
const LETTER_WIDTH = 6.5;

/** Draws the marks in a strip above the chart. A label that would overlap a newer one is left to the tooltip. */
function Marks({ marks, width }) {
  const newestFirst = marks.toSorted((a, b) => b.ms - a.ms);
  const labels = [];
  for (const mark of newestFirst) {
    const half = (mark.text.length * LETTER_WIDTH + 8) / 2;
    const middle = Math.max(half, Math.min(mark.x, width - half));
    if (middle + half <= (labels.at(-1)?.left ?? width)) labels.push({ ...mark, middle, left: middle - half });
  }
  const about = (mark) => html`<title>${`${mark.text}, ${pointTime(mark.ms)}`}</title>`;
  return html`<svg class="marks" width=${width} height=${MARKS_HEIGHT}>
    ${newestFirst.map((mark) => html`<path d=${`M${mark.x},${MARKS_HEIGHT}l-4,-6h8z`}>${about(mark)}</path>`)}
    ${labels.map((mark) => html`<text x=${mark.middle} y="10" text-anchor="middle">${mark.text}${about(mark)}</text>`)}</svg>`;
}

function Chart({ lines, unit, marks, axis: { width, x, timeOf, ticks, at, isHovered } }) {
  const top = steps(Math.max(1, ...lines.flatMap((line) => line.values.map((v) => v ?? 0))));
  const y = (value) => ((1 - value / top) * (HEIGHT - 8) + 8).toFixed(1);
  return html`<figure class="chart">
    <figcaption>
      ${lines.map((line) => html`<span class=${`key ${line.kind}`}>${line.name}
        <b>${line.values[at] == null ? "–" : `${rate(line.values[at])}${unit}`}</b></span>`)}
      <time class="soft">${secondTime(timeOf(at))}</time>
    </figcaption>
    ${marks.length > 0 && html`<${Marks} marks=${marks} width=${width} />`}
    <svg width=${width} height=${HEIGHT + 1} role="img" aria-label=${lines.map((line) => line.name).join(", ")}>
      <line class="grid" x1="0" x2=${width} y1=${y(top)} y2=${y(top)} />
      <line class="grid" x1="0" x2=${width} y1=${y(0)} y2=${y(0)} />
      ${ticks.map((tick) => html`<line class="grid tick" x1=${x(tick)} x2=${x(tick)} y1=${y(top)} y2=${y(0)} />`)}
      ${[...lines].reverse().map((each) => {
        const { line, area } = paths(each.values, x, y);
        return html`<path class=${`area ${each.kind}`} d=${area} /><path class=${`line ${each.kind}`} d=${line} />`;
      })}
      <text x="0" y=${Number(y(top)) + 13}>${top < 10 ? top : brief(top)}${unit}</text>
      ${isHovered && html`<line class="hover" x1=${x(at)} x2=${x(at)} y1="8" y2=${y(0)} />`}
    </svg>
  </figure>`;
}

/** Stacks charts on one time axis, with one cursor. `charts` is [{unit, lines}], and a line is {name, kind, values}. All
 * lines start at the same time and have one value for each `stepMs`. The last value of the first line is at `nowMs`,
 * and longer lines reach into the future. `marks` is [{ms, text}], the deploys that the first chart shows. */
export function Charts({ charts, marks, stepMs, nowMs }) {
  const box = useRef(null);
  const width = useWidth(box);
  const [hovered, hover] = useState(null);
  const lines = charts.flatMap((chart) => chart.lines);
  const past = lines[0].values.length;
  const firsts = lines.map((line) => line.values.findIndex((value) => value != null)).filter((first) => first >= 0);
  const cut = Math.max(0, Math.min(past - SHORTEST, ...firsts));
  const last = Math.max(...lines.map((line) => line.values.length)) - cut - 1;
  const axis = {
    width,
    x: (at) => ((at / last) * width).toFixed(1),
    timeOf: (at) => nowMs + (at + cut - past + 1) * stepMs,
    ticks: [0.2, 0.4, 0.6, 0.8].map((part) => Math.round(part * last)),
    at: Math.min(hovered ?? past - cut - 1, last),
    isHovered: hovered != null,
  };
  const shownMarks = marks.filter(({ ms }) => ms >= axis.timeOf(0))
    .map((mark) => ({ ...mark, x: Number(axis.x(Math.min((mark.ms - axis.timeOf(0)) / stepMs, last))) }));
  const onMove = (event) => {
    const { left } = box.current.getBoundingClientRect();
    hover(Math.min(last, Math.max(0, Math.round(((event.clientX - left) / width) * last))));
  };
  return html`<div class="charts" ref=${box} onPointerMove=${onMove} onPointerLeave=${() => hover(null)}>${width > 0 && html`
    ${charts.map((chart, at) => html`<${Chart} axis=${axis} unit=${chart.unit} marks=${at === 0 ? shownMarks : []}
      lines=${chart.lines.map((line) => ({ ...line, values: line.values.slice(cut) }))} />`)}
    <svg class="axis" width=${width} height=${FOOT}>${axis.ticks.map((tick) => html`<text x=${axis.x(tick)} y=${FOOT - 4}
      text-anchor="middle">${clockTime(axis.timeOf(tick))}</text>`)}</svg>`}</div>`;
}

// -- Gantt chart -------------------------------------------------------------------------------

const BREAK = 4; // The width of a break in the time axis, in percent.
const IDLE_MS = 5000;
const TICKS_MS = [1, 2, 5, 10, 20, 50, 100, 200, 500, ...[1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800, 3600, 7200, 21_600, 43_200].map((s) => s * 1000)];

/** Joins the spans of time that overlap, or that are at most `gapMs` apart. */
function merged(spans, gapMs = 0) {
  const periods = [];
  for (const { from, until } of spans.toSorted((a, b) => a.from - b.from)) {
    const last = periods.at(-1);
    if (last && from - last.until <= gapMs) last.until = Math.max(last.until, until);
    else periods.push({ from, until: Math.max(until, from + 1) });
  }
  return periods;
}

const lengthOf = (periods) => periods.reduce((sum, each) => sum + each.until - each.from, 0);

/** Returns the spans of a bar that the time axis must show. */
function busySpans(bar) {
  if (!bar.runs) return [bar];
  return [...bar.runs, ...[bar.from, bar.until].map((ms) => ({ from: ms, until: ms }))];
}

/** Returns the periods of the time axis, and a function from a time to its position in percent. A step may be rerun days
 * after the others, so the axis has a break wherever nothing ran for longer than all steps were busy. */
function timeAxis(bars) {
  const spans = bars.flatMap(busySpans);
  const periods = merged(spans, Math.max(IDLE_MS, lengthOf(merged(spans))));
  const gap = Math.min(BREAK, 40 / periods.length);
  const scale = (100 - gap * (periods.length - 1)) / lengthOf(periods);
  periods.forEach((period, at) => (period.left = lengthOf(periods.slice(0, at)) * scale + at * gap));
  const x = (ms) => {
    const period = periods.findLast((each) => each.from <= ms);
    return period.left + (Math.min(ms, period.until) - period.from) * scale;
  };
  return { periods, gap, x };
}

/** Labels an unbroken axis with the time since the start, and a broken one with the start of each period that has room. */
function ticksOf(periods) {
  if (periods.length > 1) {
    return periods.filter((each, at) => (periods[at + 1]?.left ?? 100) - each.left > 22).map((each) => ({ ms: each.from, text: pointTime(each.from) }));
  }
  const [{ from, until }] = periods;
  const step = TICKS_MS.find((ms) => ms * 4 >= until - from) || Math.ceil((until - from) / 4 / 86_400_000) * 86_400_000;
  const [size, unit] = [[86_400_000, "d"], [3_600_000, "h"], [60_000, "min"], [1000, "s"], [1, "ms"]].find(([ms]) => ms <= step);
  return Array.from({ length: Math.ceil((until - from) / step) }, (_, at) => ({ ms: from + at * step, text: at ? `${(at * step) / size} ${unit}` : "0" }));
}

/** `bars` is [{id, status, from, runsFrom, until}], with times in milliseconds. A bar is queued until `runsFrom`. If it has
 * not started, `from` is NaN. A bar may have a `name` to show in place of its id, and `isWait` if no code runs in it.
 * A bar of several jobs has their `runs`, as [{from, until}]. With `isUntimed`, only its ends are known,
 * and with `mayIdle` too, it is not drawn as work. */
export function Gantt({ bars, chosen, choose }) {
  const started = bars.filter((bar) => bar.from);
  if (!started.length) return html`<p class="empty">No step has started yet.</p>`;
  const { periods, gap, x } = timeAxis(started);
  const ticks = ticksOf(periods);
  const between = (from, until) => ({ left: `${x(from)}%`, width: `${x(until) - x(from)}%` });
  return html`<div class="gantt" role="group" aria-label="Gantt chart">
    <div class="scale">${ticks.map(({ ms, text }) => html`<span style=${{ left: `${x(ms)}%` }}>${text}</span>`)}
      ${periods.slice(1).map((each, at) => html`<i style=${{ left: `${each.left - gap}%`, width: `${gap}%` }}
        title=${`Nothing ran for ${duration((each.from - periods[at].until) / 1000)}`} />`)}</div>
    ${bars.map(({ id, name = id, status, from, isWait, isUntimed, mayIdle, ...bar }) => {
      const until = Math.max(bar.until, from);
      const runsFrom = Math.min(Math.max(bar.runsFrom, from), until);
      const runs = bar.runs ? merged(bar.runs) : [{ from: runsFrom, until }];
      const ran = duration(lengthOf(runs) / 1000);
      const idle = duration(Math.max(until - from - lengthOf(runs), 0) / 1000);
      const timed = `${bar.runs ? "idle" : "queued"} ${idle}, ran ${ran}`;
      const spent = isWait ? `waited ${ran}` : isUntimed ? `took ${ran}` : timed;
      const solid = (run) =>
        html`<i class=${isWait ? `wait ${status}` : status} style=${between(run.from, run.until)} />`;
      const about = `${name}: ${status}${from ? `, started ${pointTime(from)}, ${spent}` : ""}`;
      return html`<button key=${id} aria-pressed=${id === chosen} title=${about} aria-label=${about} onClick=${() => choose(id)}>
        <span>${name}</span>
        <span class="track">${from > 0 && html`<i class="queued"
          style=${between(from, bar.runs || mayIdle ? until : runsFrom)} />${!mayIdle && runs.map(solid)}`}</span>
        <span class="soft right">${from ? (bar.runs ? ran : duration((until - from) / 1000)) : status}</span></button>`;
    })}</div>
    <p class="legend soft"><span><i class="cell queued" />queued, idle or in earlier attempts</span>
      ${bars.some((bar) => bar.from && bar.mayIdle) && html`<span>A pale bar alone: when its jobs ran is not known.</span>`}
      ${bars.some((bar) => bar.isWait) && html`<span><i class="cell wait" />sleep or wait</span>`}
      ${periods.length > 1 && html`<span><i class="cell idle" />idle time, left out</span>`}</p>`;
}

export function Spark({ values, label }) {
  const [width, height] = [96, 20];
  const top = Math.max(1, ...values);
  const points = values.map(
    (value, at) => `${((at / (values.length - 1)) * width).toFixed(1)},${(height - 1 - (value / top) * (height - 3)).toFixed(1)}`,
  );
  return html`<svg class="spark" width=${width} height=${height} role="img" aria-label=${label}>
    <polyline points=${points.join(" ")} />
  </svg>`;
}
