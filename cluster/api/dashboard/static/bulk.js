// Bulk actions on jobs. A dry run counts the jobs, and the action covers only the counted ones.
//
// Screens describe the jobs with `ids`, or with a `filter` and the ids to `exclude`.
import { useLayoutEffect, useState } from "./hooks.js";
import { Dialog, done, review } from "./actions.js";
import { bodyOf } from "./filter.js";
import { count, jobs } from "./format.js";
import { html } from "./html.js";
import { Trouble } from "./parts.js";
import { usePreview } from "./previews.js";
import { onScreen } from "./refusals.js";

const REFUSALS_SHOWN = 20;

export const selectionOf = ({ ids = undefined, filter = {}, exclude = [] }) =>
  (ids ? { ids } : { filter: bodyOf(filter), exclude });

/** Counts the jobs of a request. Returns the dry run, with the `total` and a text for `them`. */
export function useCount(to, selection) {
  const dryRun = usePreview(to, selection);
  const counted = dryRun.isCurrent ? dryRun.data?.counted : undefined;
  return {
    ...dryRun,
    total: counted?.jobs,
    irreversible: counted?.irreversible,
    dependents: counted?.dependents,
    tasks: counted?.tasks ?? [],
    them: counted ? jobs(counted.jobs) : "jobs",
    request: { ...selection, counted: counted?.token },
  };
}

/** Adds the response for one part to a result. The purge of a queue has only numbers. */
function addPart(result, answer) {
  const refusals = answer.items?.filter((item) => !item.ok) ?? [];
  result.handled += answer.cancelled ?? answer.items.length - refusals.length;
  result.refused += answer.refused ?? refusals.length;
  result.refusals = [...result.refusals, ...refusals].slice(0, REFUSALS_SHOWN);
}

function outcomeOf({ handled, refused, refusals }, total, verb, remark) {
  if (!handled && refusals.length) throw new Error(onScreen(refusals[0].detail));
  if (handled >= total && !refused) return done(`${verb} ${jobs(handled)}. ${remark}`.trim());
  const gone = total - handled - refused;
  return review(html`<p>${verb} ${count(handled)} of ${jobs(total)}. ${remark}</p>
    ${gone > 0 && html`<p>${jobs(gone)} no longer matched. Somebody may have been quicker.</p>`}
    ${refused > 0 && html`<p class="warning">The cluster refused ${jobs(refused)}.</p>`}
    <ul class="again">${refusals.map((item) => html`<li>Job ${item.id}: ${onScreen(item.detail)}</li>`)}</ul>
    ${refusals.length > 0 && refused > refusals.length
      && html`<p class="soft">and ${count(refused - refusals.length)} more</p>`}`);
}

/** Sends the request of `useCount` until no counted job is left, and returns the outcome. One
 * request handles at most 10,000 jobs, and all requests share one undo record. */
export async function inParts(run, counting, { verb, remark = "", send = run.send }) {
  const result = { handled: 0, refused: 0, refusals: [] };
  let part = {};
  try {
    for (;;) {
      const answer = await send({ ...counting.request, ...part });
      addPart(result, answer);
      run.report(`${count(result.handled)} of ${count(counting.total)}`);
      if (!answer.more || result.handled + result.refused >= counting.total) break;
      part = { undo: answer.undo ?? part.undo, cursor: answer.next_cursor ?? undefined };
    }
  } catch (error) {
    if (error.code === "conflict") counting.again();
    if (!result.handled) throw error;
    const progress = `${verb} ${count(result.handled)} of ${jobs(counting.total)}`;
    return review(html`<p>${progress}, and perhaps more. Then a request failed:</p>
      <p class="trouble">${error.message}</p>`);
  }
  return outcomeOf(result, counting.total, verb, remark);
}

function tasksText({ tasks, total }) {
  const parts = tasks.map((task) => `${task.name} (${count(task.jobs)})`);
  const others = tasks.reduce((rest, task) => rest - task.jobs, total);
  if (others > 0) parts.push(`others (${count(others)})`);
  return `Tasks: ${parts.join(", ")}.`;
}

/** Names the tasks of the counted jobs, or says why there is nothing to confirm yet. */
export function CountState({ counting }) {
  if (counting.error) return html`<${Trouble} error=${counting.error} />`;
  if (counting.total === undefined) return html`<p class="soft">Counting…</p>`;
  if (counting.total === 0) return html`<p>No job matches any longer.</p>`;
  return counting.tasks.length > 0 && html`<p>${tasksText(counting)}</p>`;
}

// -- cancel and purge --------------------------------------------------------------------------

function irreversibleText({ total, irreversible }) {
  if (!irreversible) return "";
  const which = irreversible === total ? "" : ` for ${count(irreversible)} of them`;
  return `This cannot be undone${which}, because a cancelled function runs its clean-up.`;
}

/** Like `useCount`, but leaves out the `waitingIds` that have started, and lists them as `spared`.
 * The node spares the jobs that start after the count. */
function useCountOfWaiting(to, selection, waitingIds) {
  const [spared, setSpared] = useState([]);
  const counting = useCount(to, spared.length ? { ...selection, exclude: spared } : selection);
  useLayoutEffect(() => {
    const started = (counting.data?.items ?? [])
      .filter((item) => item.status === "running" && waitingIds.includes(item.id));
    if (started.length) setSpared([...spared, ...started.map((item) => item.id)]);
  }, [counting.data]);
  return { ...counting, spared };
}

/** `about` says which jobs the `selection` covers. The user has seen `waitingIds` as pending. */
export function CancelSelection({ to, selection, waitingIds = [], about, onDone }) {
  const counting = useCountOfWaiting(to, selection, waitingIds);
  const { total, irreversible, dependents, spared, them, data, isCurrent } = counting;
  const remark = irreversibleText(counting);
  const hasRunning = isCurrent && data?.items?.some((item) => item.status === "running");
  const mayHaveRunning = selection.filter && selection.filter.status !== "pending";
  const act = async (run) => {
    const outcome = await inParts(run, counting, { verb: "Cancelled", remark });
    onDone?.();
    return outcome;
  };
  return html`<${Dialog} title=${`Cancel ${them}?`} verb=${`Cancel ${them}`} isBad act=${act}
      isReady=${total > 0}>
    <p>${about} ${(hasRunning || mayHaveRunning) && "Running jobs are stopped."}</p>
    <${CountState} counting=${counting} />
    ${spared.length > 0
      && html`<p>Spared: ${jobs(spared.length)} that started after you saw the list.</p>`}
    ${dependents > 0 && html`<p class="warning">This also ends ${jobs(dependents)} outside the
      ${" "}selection, because of dependencies.</p>`}
    ${remark && html`<p class="warning">${remark}</p>`}
    ${total > irreversible
      && html`<p>You can undo this for an hour${irreversible > 0 && " for the others"}.</p>`}<//>`;
}

export function Cancel({ ids, filter, exclude, ...dialog }) {
  // The API refuses an empty filter. This one matches every job.
  const isEmpty = !ids && !Object.values(filter).some(Boolean);
  const accepted = isEmpty ? { older_than_seconds: 0 } : filter;
  const selection = selectionOf({ ids, exclude, filter: accepted });
  return html`<${CancelSelection} selection=${selection} ...${dialog} />`;
}

export function Purge({ to, onDone, ...chosen }) {
  const counting = useCount(to, selectionOf(chosen));
  const act = async (run) => {
    const outcome = await inParts(run, counting, { verb: "Purged" });
    onDone?.();
    return outcome;
  };
  return html`<${Dialog} title=${`Purge ${counting.them}?`} verb=${`Purge ${counting.them}`} isBad
      act=${act} isReady=${counting.total > 0}>
    <p>Purged jobs can no longer be replayed, but they stay in the history.</p>
    <p>You can undo this for an hour.</p>
    <${CountState} counting=${counting} /><//>`;
}
