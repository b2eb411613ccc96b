// Dialogs for bulk operations on jobs. They show the count first, then work in batches and report progress.
import { useEffect, useLayoutEffect, useMemo, useState } from "./hooks.js";
import { Dialog, done } from "./actions.js";
import { now, read } from "./api.js";
import { Fields, useForm } from "./fields.js";
import { bodyOf } from "./filter.js";
import { count, jobs } from "./format.js";
import { html } from "./html.js";
import { isObject, isSameJson, writeJson } from "./json.js";
import { HIDDEN, Trouble } from "./parts.js";
import { usePreview } from "./previews.js";
import { RepairPreview, repair } from "./repairs.js";

/** Repeats a request until no jobs are left. One request handles at most 10,000 jobs. The number of requests is
 * limited, so new jobs cannot make the loop endless. All requests share one undo record. */
async function inParts(send, total, report, isByFilter) {
  let handled = 0;
  let refused = "";
  let undo;
  let cursor;
  for (let left = Math.ceil(total / 10_000) + 1; left > 0; left -= 1) {
    const answer = await send(isByFilter ? { undo, cursor } : {});
    undo ||= answer.undo || undefined;
    cursor = answer.next_cursor || undefined;
    const good = answer.items.filter((item) => item.ok).length;
    refused ||= answer.items.find((item) => !item.ok)?.detail || "";
    handled += good;
    report(`${count(handled)} of ${count(Math.max(total, handled))}`);
    if (!answer.more) break;
  }
  if (!handled && refused) throw new Error(refused);
  return handled;
}

/** The API refuses an empty filter, so "all jobs" is sent as two filters: pending and running. */
const kindsOf = (filter) =>
  Object.values(filter).some(Boolean) ? [{ filter: bodyOf(filter) }] : [{ filter: { status: "pending" } }, { filter: { status: "running" } }];

export function Cancel({ ids, filter, total, told, onDone }) {
  const act = async (run) => {
    let cancelled = 0;
    for (const body of ids ? [{ ids }] : kindsOf(filter))
      cancelled += await inParts((more) => run.send({ ...body, ...more }), total, run.report, !ids);
    onDone?.();
    return done(`Cancelled ${jobs(cancelled)}.`);
  };
  return html`<${Dialog} title=${`Cancel ${jobs(total)}?`} verb=${`Cancel ${jobs(total)}`} isBad act=${act}>
    <p>${told} Running jobs are stopped. You can undo this for an hour.</p><//>`;
}

export function Purge({ ids, filter, total, onDone }) {
  const until = useMemo(() => new Date(now()).toISOString(), []);
  const act = async (run) => {
    const body = ids ? { ids } : { filter: { ...bodyOf(filter), before: until } };
    const purged = await inParts((more) => run.send({ ...body, ...more }), total, run.report, !ids);
    onDone?.();
    return done(`Purged ${jobs(purged)}.`);
  };
  return html`<${Dialog} title=${`Purge ${jobs(total)}?`} verb=${`Purge ${jobs(total)}`} isBad act=${act}>
    <p>Purged jobs can no longer be replayed, but they stay in the history. You can undo this for an hour.</p><//>`;
}

// -- replay, changed or not --------------------------------------------------------------------

/** Returns the merge patch that turns one payload into the other, or null if they are equal. */
export function difference(before, after) {
  const changes = {};
  for (const key of new Set([...Object.keys(before), ...Object.keys(after)])) {
    const [old, value] = [before[key], after[key]];
    if (isSameJson(old, value)) continue;
    changes[key] = isObject(old) && isObject(value) ? difference(old, value) : (value ?? null);
  }
  return Object.keys(changes).length ? changes : null;
}

/** Returns the edit as a whole `payload` or as a `merge` patch. The example is the only job if
 * `isSingle`. */
function edited(value, example, isSingle) {
  if (value === undefined || isSameJson(value, example.payload)) return {};
  const isMerge = !isSingle && isObject(value) && isObject(example.payload);
  return isMerge ? { merge: difference(example.payload, value) } : { payload: value };
}

function Changed({ merge, payload, total }) {
  if (payload !== undefined) return html`<p class="soft">${total > 1 ? "All jobs get this payload." : "The job gets this payload."}</p>`;
  if (!merge) return html`<p class="soft">Edit a field. Only your changes are applied to ${total > 1 ? "each job" : "the job"}.</p>`;
  return html`<p>Changes in ${total > 1 ? "each job" : "the job"}: ${Object.entries(merge).map(([name, value]) => html`<code class="change">${name}${value === null ? " is removed" : `: ${writeJson(value)}`}</code>`)}</p>`;
}

/** Returns the steps of a preview that a repair can start from. */
function stepNames(preview) {
  const work = preview?.work || [];
  const own = work.filter((each) => each.job_id === work[0].job_id && ["step", "call"].includes(each.kind));
  return [...new Set(own.map((each) => each.name))];
}

/** The fields for a durable function: where it starts, and what becomes of its saved steps. */
function stepFields(names, isChanged, mayRepeat) {
  const start = isChanged ? "at the beginning, or after the kept steps" : "where it has failed";
  return {
    from_step: {
      title: "Start",
      kind: "choice",
      options: [["", start], ...names.map((name) => [name, `from ${name}`])],
      initial: "",
    },
    keep_steps: (values) => !values.from_step && isChanged && {
      title: "Keep the completed steps",
      kind: "switch",
    },
    repeat: (values) => !values.from_step && mayRepeat && {
      title: "Repeat the failed and undone steps",
      kind: "switch",
    },
  };
}

/** Replays failed jobs. One job's payload serves as an example: edits to it are applied to all jobs, and each job
 * keeps the rest of its own payload. */
export function Replay({ to, ids, filter, total, exampleId, onDone }) {
  const [{ example, error }, setLoaded] = useState({});
  // What the previews have shown. It stays while a later preview is refused.
  const [steps, setSteps] = useState({ names: [], wasRefused: false });
  const until = useMemo(() => new Date(now()).toISOString(), []);
  useEffect(() => {
    read(`/v1/jobs/${exampleId}`).then(
      (job) => setLoaded({ example: job }),
      (problem) => setLoaded({ error: problem }),
    );
  }, []);
  const isEditable = Boolean(example) && !example.isHidden;
  const form = useForm({
    payload: isEditable && {
      title: "Payload",
      hint: total > 1 && `of job ${example.id}, as an example`,
      kind: "json",
      initial: example.payload,
      isRequired: true,
    },
    queue: {
      title: "Queue",
      kind: "name",
      attributes: { placeholder: total > 1 ? "unchanged" : example?.queue },
    },
  });
  const { merge, payload } = edited(form.values.payload, example, ids?.length === 1);
  const isChanged = Boolean(merge) || payload !== undefined;
  const hasSteps = steps.names.length > 0;
  const choices = useForm(hasSteps ? stepFields(steps.names, isChanged, steps.wasRefused) : {});
  const body = {
    ...(ids ? { ids } : { filter: { ...bodyOf(filter), before: until } }),
    payload,
    payload_merge: merge || undefined,
    queue: form.values.queue,
    from_step: choices.values.from_step || undefined,
    keep_steps: choices.values.keep_steps || undefined,
    failed_steps: choices.values.repeat ? "repeat" : undefined,
  };
  const dryRun = usePreview(to, form.isValid && body).data;
  const refused = dryRun?.items.find((item) => item.preview);
  useLayoutEffect(() => {
    const shown = stepNames(dryRun?.preview?.work.length ? dryRun.preview : refused?.preview);
    setSteps({
      names: hasSteps ? steps.names : shown,
      wasRefused: steps.wasRefused || Boolean(refused),
    });
  }, [dryRun]);
  const act = async (run) => {
    const send = (more) => repair(run, { ...body, ...more });
    const replayed = await inParts(send, total, run.report, !ids);
    onDone?.();
    return done(`Replayed ${jobs(replayed)}.`);
  };
  return html`<${Dialog} title=${`Replay ${jobs(total)}`} verb=${`Replay ${jobs(total)}`} act=${act}>
    <${Trouble} error=${error} />
    ${example?.isHidden && html`<p class="soft">${HIDDEN} The payloads stay as they are.</p>`}
    <${Fields} form=${form} names=${["payload"]} />
    ${isEditable && form.isValid
      && html`<${Changed} merge=${merge} payload=${payload} total=${total} />`}
    <${Fields} form=${form} names=${["queue"]} />
    <${Fields} form=${choices} />
    <${RepairPreview} preview=${dryRun?.preview} />
    ${refused && html`<p class="warning">The cluster refuses ${jobs(dryRun.preview.refused)}, such as job ${refused.id}:</p>
      <${RepairPreview} preview=${refused.preview} />`}
  <//>`;
}
