// Shows the log of an attempt, with ANSI colours.
import { useEffect, useMemo, useRef, useState } from "./hooks.js";
import { QuickSearch } from "./controls.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Copy, Download } from "./parts.js";

// Escapes that end in "m" set colours and weights. All other escapes are dropped.
const ESCAPES = /\x1b(?:\[([\d;]*)m|\[[\d;?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[ -/]*[0-~])/g;

export const plain = (text) => text.replace(ESCAPES, "");

/** The style after an escape: [colour, weight], each "" or a class. */
function styled([colour, weight], codes) {
  const numbers = codes.split(";").map(Number);
  // The extended colours (38 and 48) are not supported, and their parameters must not be read as codes.
  const end = numbers.findIndex((code) => code === 38 || code === 48);
  for (const code of end < 0 ? numbers : numbers.slice(0, end)) {
    if (code === 0) [colour, weight] = ["", ""];
    else if (code === 1) weight = "strong";
    else if (code === 22) weight = "";
    else if (code === 39) colour = "";
    else if ((code >= 30 && code < 38) || (code >= 90 && code < 98)) colour = `ansi${code % 10}`;
  }
  return [colour, weight];
}

/** Splits a log into lines of [{style, text}]. An overwritten line, such as a progress bar, keeps its last state. */
export function linesOf(text) {
  const lines = [[]];
  let style = ["", ""];
  let from = 0;
  const put = (part) => part.split("\n").forEach((piece, at) => {
    if (at) lines.push([]);
    const states = piece.replace(/\r+$/, "").split("\r");
    if (states.length > 1) lines[lines.length - 1] = [];
    if (states.at(-1)) lines.at(-1).push({ style: style.filter(Boolean).join(" "), text: states.at(-1) });
  });
  for (const found of text.matchAll(ESCAPES)) {
    put(text.slice(from, found.index));
    from = found.index + found[0].length;
    if (found[1] !== undefined) style = styled(style, found[1]);
  }
  put(text.slice(from));
  return lines;
}

const textOf = (line) => line.map((part) => part.text).join("");
const Line = ({ line }) => line.map(({ style, text }) => (style ? html`<span class=${style}>${text}</span>` : text));

/** The cause of a failed attempt's exception, which the worker writes as the last line of the log. */
export function Cause({ job }) {
  const { data } = usePoll(`/v1/jobs/${job.id}/logs`, 0, "leader");
  const line = plain(data?.items.at(-1)?.text || "").split("\n").at(-1);
  return line.startsWith("Caused by ") && html`<br />${line}`;
}

export function Logs({ id, isRunning, attempts }) {
  const { data } = usePoll(`/v1/jobs/${id}/logs`, isRunning ? 1000 : 0, "leader");
  const [wanted, want] = useState(0);
  const [text, search] = useState("");
  const box = useRef(null);
  const isAtEnd = useRef(true);
  const items = data?.items || [];
  const shown = items.find((item) => item.attempt === wanted) || items.at(-1);
  const lines = useMemo(() => linesOf(shown?.text || ""), [shown?.text]);
  const found = lines.filter((line) => textOf(line).toLowerCase().includes(text.toLowerCase()));
  useEffect(() => {
    if (box.current && isAtEnd.current) box.current.scrollTop = box.current.scrollHeight;
  }, [shown?.text]);
  if (!shown) return isRunning && html`<section class="block"><header><h3>Log</h3></header><p class="empty">The job has not logged anything yet.</p></section>`;
  const title = attempts > 1 ? `Log of attempt ${shown.attempt} of ${attempts}` : "Log";
  return html`<section class="block"><header><h3>${title}</h3>
      ${items.length > 1 && html`<div class="choice">${items.map((item) => html`<button aria-pressed=${item === shown}
        onClick=${() => want(item.attempt)} title=${`Attempt ${item.attempt}`}>${item.attempt}</button>`)}</div>`}
      <${QuickSearch} label="Search the log" placeholder="Search" text=${text} search=${search} />
      <${Copy} text=${plain(shown.text)} what="log" />
      <${Download} text=${shown.text} name=${`job-${id}-${shown.attempt}.log`} /></header>
    <pre ref=${box} tabindex="0" class="log" onScroll=${(event) => {
      const { scrollTop, scrollHeight, clientHeight } = event.target;
      isAtEnd.current = scrollTop + clientHeight > scrollHeight - 8;
    }}>${found.map((line) => [html`<${Line} line=${line} />`, "\n"])}</pre></section>`;
}
