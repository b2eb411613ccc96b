// Dialogs for bulk operations on jobs. They show the count first, then work in batches and report progress.
import { useEffect, useMemo, useRef, useState } from "./hooks.js";
import { change, isTransient, now, read } from "./api.js";
import { bodyOf } from "./filter.js";
import { count, jobs, pretty } from "./format.js";
import { html } from "./html.js";
import { usePreview } from "./inputs.js";
import { Dialog } from "./parts.js";
import { RepairPreview, repair } from "./repairs.js";

const TRIES = 6;

/** Retries a request by filter after a transient error. This is safe because processed jobs no longer match. */
async function withRetries(send, report) {
  for (let tries = 1; ; tries += 1) {
    try {
      return await send();
    } catch (error) {
      if (tries === TRIES || !isTransient(error)) throw error;
      report(`${error.message}; trying again`);
      await new Promise((done) => setTimeout(done, 1000 * tries));
    }
  }
}

/** Repeats a request until no jobs are left. One request handles at most 10,000 jobs. The number of requests is
 * limited, so new jobs cannot make the loop endless. All requests share one undo record. */
async function inParts(send, total, report, isByFilter) {
  let done = 0;
  let refused = "";
  let undo;
  let cursor;
  for (let left = Math.ceil(total / 10_000) + 1; left > 0; left -= 1) {
    const answer = await (isByFilter ? withRetries(() => send({ undo, cursor }), report) : send({}));
    undo ||= answer.undo || undefined;
    cursor = answer.next_cursor || undefined;
    const good = answer.items.filter((item) => item.ok).length;
    refused ||= answer.items.find((item) => !item.ok)?.detail || "";
    done += good;
    report(`${count(done)} of ${count(Math.max(total, done))}`);
    if (!answer.more) break;
  }
  if (!done && refused) throw new Error(refused);
}

/** The API refuses an empty filter, so "all jobs" is sent as two filters: pending and running. */
const kindsOf = (filter) =>
  Object.values(filter).some(Boolean) ? [{ filter: bodyOf(filter) }] : [{ filter: { status: "pending" } }, { filter: { status: "running" } }];

export function Cancel({ ids, filter, total, told, close, onDone }) {
  const act = async (report) => {
    for (const body of ids ? [{ ids }] : kindsOf(filter))
      await inParts((more) => change("POST", "/v1/jobs/cancel", { ...body, ...more }), total, report, !ids);
    onDone?.();
  };
  return html`<${Dialog} title=${`Cancel ${jobs(total)}?`} verb=${`Cancel ${jobs(total)}`} isBad act=${act} close=${close}>
    <p>${told} Running jobs are stopped. You can undo this for an hour.</p><//>`;
}

export function Purge({ ids, filter, total, close, onDone }) {
  const until = useMemo(() => new Date(now()).toISOString(), []);
  const act = async (report) => {
    const body = ids ? { ids } : { filter: { ...bodyOf(filter), before: until } };
    await inParts((more) => change("POST", "/v1/dlq/purge", { ...body, ...more }), total, report, !ids);
    onDone?.();
  };
  return html`<${Dialog} title=${`Purge ${jobs(total)}?`} verb=${`Purge ${jobs(total)}`} isBad act=${act} close=${close}>
    <p>Purged jobs can no longer be replayed, but they stay in the history. You can undo this for an hour.</p><//>`;
}

// -- replay, changed or not --------------------------------------------------------------------

const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);

/** Returns the merge patch that turns one payload into the other, or null if they are equal. */
export function difference(before, after) {
  const changes = {};
  for (const key of new Set([...Object.keys(before), ...Object.keys(after)])) {
    const [old, value] = [before[key], after[key]];
    if (JSON.stringify(old) === JSON.stringify(value)) continue;
    changes[key] = isObject(old) && isObject(value) ? difference(old, value) : (value ?? null);
  }
  return Object.keys(changes).length ? changes : null;
}

function edited(text, example) {
  let value;
  try {
    value = JSON.parse(text);
  } catch (error) {
    return { error: `This is not valid JSON: ${error.message}` };
  }
  if (!example || JSON.stringify(value) === JSON.stringify(example.payload)) return {};
  if (isObject(value) && isObject(example.payload)) return { merge: difference(example.payload, value) };
  return { payload: value };
}

function Changed({ merge, payload, total }) {
  if (payload !== undefined) return html`<p class="soft">${total > 1 ? "All jobs get this payload." : "The job gets this payload."}</p>`;
  if (!merge) return html`<p class="soft">Edit a field. Only your changes are applied to ${total > 1 ? "each job" : "the job"}.</p>`;
  return html`<p>Changes in ${total > 1 ? "each job" : "the job"}: ${Object.entries(merge).map(([name, value]) => html`<code class="change">${name}${value === null ? " is removed" : `: ${JSON.stringify(value)}`}</code>`)}</p>`;
}

/** Returns the steps of a preview that a repair can start from. They stay while another preview is refused. */
function useStepNames(preview) {
  const names = useRef([]);
  const work = preview?.work || [];
  const own = work.filter((each) => each.job_id === work[0].job_id && ["step", "call"].includes(each.kind));
  if (own.length && !names.current.length) names.current = [...new Set(own.map((each) => each.name))];
  return names.current;
}

/** The choices for a durable function: where it starts, and what becomes of its saved steps. */
function StepChoices({ names, choices, set, isChanged, isRefused }) {
  const box = (name, text) => html`<label><input type="checkbox" name=${name} checked=${choices[name]}
    onChange=${(event) => set({ ...choices, [name]: event.target.checked })} /> ${text}</label>`;
  return html`<label class="line">Start <select name="from_step" value=${choices.from} onChange=${(event) => set({ ...choices, from: event.target.value })}>
      <option value="">${isChanged && !choices.keep_steps ? "at the beginning" : "where it has failed"}</option>
      ${names.map((name) => html`<option value=${name}>from ${name}</option>`)}</select></label>
    ${!choices.from && isChanged && box("keep_steps", "Keep the completed steps")}
    ${!choices.from && (isRefused || choices.repeat) && box("repeat", "Repeat the failed and undone steps")}`;
}

/** Replays failed jobs. One job's payload serves as an example: edits to it are applied to all jobs, and each job
 * keeps the rest of its own payload. */
export function Replay({ ids, filter, total, exampleId, close, onDone }) {
  const [example, setExample] = useState(null);
  const [text, setText] = useState("");
  const [queue, setQueue] = useState("");
  const [choices, setChoices] = useState({ from: "", keep_steps: false, repeat: false });
  const until = useMemo(() => new Date(now()).toISOString(), []);
  const area = useRef(null);
  useEffect(() => area.current?.focus(), [example]);
  useEffect(() => {
    read(`/v1/jobs/${exampleId}`).then((job) => {
      setExample(job);
      setText(pretty(job.payload));
    }, () => {});
  }, []);
  const { error, merge, payload } = text ? edited(text, example) : {};
  const body = ids ? { ids } : { filter: { ...bodyOf(filter), before: until } };
  if (merge) body.payload_merge = merge;
  if (payload !== undefined) body.payload = payload;
  if (queue) body.queue = queue;
  const isChanged = Boolean(merge) || payload !== undefined;
  if (choices.from) body.from_step = choices.from;
  if (!choices.from && choices.keep_steps && isChanged) body.keep_steps = true;
  if (!choices.from && choices.repeat) body.failed_steps = "repeat";
  const dryRun = usePreview("/v1/dlq/replay", !error && { ...body, dry_run: true }).data;
  const refused = dryRun?.items.find((item) => item.preview);
  const names = useStepNames(dryRun?.preview?.work.length ? dryRun.preview : refused?.preview);
  const act = async (report) => {
    await inParts((more) => repair("/v1/dlq/replay", { ...body, ...more }), total, report, !ids);
    onDone?.();
  };
  return html`<${Dialog} title=${`Replay ${jobs(total)}`} verb=${`Replay ${jobs(total)}`} act=${act} close=${close} isReady=${!error}>
    ${example && html`<label>Payload${total > 1 && html` <span class="soft">of job ${example.id}, as an example</span>`}
      <textarea ref=${area} name="payload" spellcheck="false" rows=${Math.min(14, text.split("\n").length + 1)}
        value=${text} onInput=${(event) => setText(event.target.value)} /></label>
      ${error ? html`<p class="trouble" role="alert">${error}</p>` : html`<${Changed} merge=${merge} payload=${payload} total=${total} />`}
      <label class="line">Queue <input name="queue" value=${queue} placeholder=${total > 1 ? "unchanged" : example.queue}
        onInput=${(event) => setQueue(event.target.value.trim())} /></label>`}
    ${names.length > 0 && !example?.isHidden && html`<${StepChoices} names=${names} choices=${choices} set=${setChoices} isChanged=${isChanged} isRefused=${Boolean(refused)} />`}
    <${RepairPreview} preview=${dryRun?.preview} />
    ${refused && html`<p class="warning">The cluster refuses ${jobs(dryRun.preview.refused)}, such as job ${refused.id}:</p>
      <${RepairPreview} preview=${refused.preview} />`}
  <//>`;
}
