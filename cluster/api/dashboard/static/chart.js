// Time series charts. They are SVG, so they follow the page's theme.
import { useEffect, useRef, useState } from "./hooks.js";
import { brief, clockTime, rate, secondTime } from "./format.js";
import { html } from "./html.js";

const HEIGHT = 132;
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
const unknownBefore = (values, ahead) => Math.min(values.findIndex((value) => value != null), values.length - ahead - SHORTEST);

/** `lines` is [{name, kind, values}], with the newest value last. A step lasts `stepMs`, and the last is at `atMs`.
 * The last `ahead` steps are in the future. */
export function Chart({ lines: given, stepMs, atMs, unit, ahead = 0 }) {
  const cut = Math.max(0, unknownBefore(given[0].values, ahead));
  const lines = given.map((line) => ({ ...line, values: line.values.slice(cut) }));
  const box = useRef(null);
  const width = useWidth(box);
  const [hovered, hover] = useState(null);
  const length = lines[0].values.length;
  const top = steps(Math.max(1, ...lines.flatMap((line) => line.values.map((v) => v ?? 0))));
  const x = (at) => ((at / (length - 1)) * width).toFixed(1);
  const y = (value) => ((1 - value / top) * (HEIGHT - FOOT - 8) + 8).toFixed(1);
  const timeOf = (at) => atMs - (length - 1 - at) * stepMs;
  const at = hovered ?? length - 1 - ahead;
  const ticks = [0.2, 0.4, 0.6, 0.8].map((part) => Math.round(part * (length - 1)));
  const onMove = (event) => {
    const { left } = box.current.getBoundingClientRect();
    hover(Math.min(length - 1, Math.max(0, Math.round(((event.clientX - left) / width) * (length - 1)))));
  };
  return html`<figure class="chart">
    <figcaption>
      ${lines.map((line) => html`<span class=${`key ${line.kind}`}>${line.name}
        <b>${line.values[at] == null ? "–" : rate(line.values[at])}${unit}</b></span>`)}
      <time class="soft">${secondTime(timeOf(at))}</time>
    </figcaption>
    <div ref=${box} onPointerMove=${onMove} onPointerLeave=${() => hover(null)}>
      ${width > 0 && html`<svg width=${width} height=${HEIGHT} role="img"
          aria-label=${lines.map((line) => line.name).join(", ")}>
        <line class="grid" x1="0" x2=${width} y1=${y(top)} y2=${y(top)} />
        <line class="grid" x1="0" x2=${width} y1=${y(0)} y2=${y(0)} />
        ${[...lines].reverse().map((each) => {
          const { line, area } = paths(each.values, x, y);
          return html`<path class=${`area ${each.kind}`} d=${area} /><path class=${`line ${each.kind}`} d=${line} />`;
        })}
        <text x="0" y=${Number(y(top)) + 13}>${top < 10 ? top : brief(top)}${unit}</text>
        ${ticks.map((tick) => html`<text x=${x(tick)} y=${HEIGHT - 4} text-anchor="middle">${clockTime(timeOf(tick))}</text>`)}
        ${hovered != null && html`<line class="hover" x1=${x(at)} x2=${x(at)} y1="8" y2=${y(0)} />`}
      </svg>`}
    </div>
  </figure>`;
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
