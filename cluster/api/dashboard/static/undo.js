// Lists the bulk operations of the last hour, with buttons to undo them.
import { Action, Dialog, review } from "./actions.js";
import { count, jobs } from "./format.js";
import { html } from "./html.js";
import { ListSearch, Paged, useList } from "./lists.js";
import { Time } from "./parts.js";
import { onScreen } from "./refusals.js";
import { repair } from "./repairs.js";
import { routes } from "./routes.js";

const SHOWN = 3;
const REASONS_SHOWN = 20;
const isSchedule = (entry) => entry.action === "delete schedule";
const things = (entry, number) => (isSchedule(entry) ? `schedule “${entry.schedule_id}”` : jobs(number));
const left = (entry) => entry.jobs - entry.undone - entry.lost - entry.left;

const NotRestored = ({ answer }) => html`<p class="trouble" role="alert">
    ${jobs(answer.left_count)} could not be restored${answer.left.length ? ":" : "."}</p>
  <ul>${answer.left.slice(0, REASONS_SHOWN).map((job) => html`<li>${job.id}: ${onScreen(job.detail)}</li>`)}</ul>
  ${answer.left_count > REASONS_SHOWN && html`<p class="soft">and ${count(answer.left_count - REASONS_SHOWN)} more</p>`}`;

/** The undo dialog. If some jobs cannot be restored, it stays open and lists them. */
function Question({ entry }) {
  const act = async (run) => {
    for (;;) {
      const answer = await repair(run);
      run.report(`${count(answer.undone)} of ${count(entry.jobs)}`);
      if (answer.more) continue;
      return answer.left_count ? review(html`<${NotRestored} answer=${answer} />`) : undefined;
    }
  };
  return html`<${Dialog} title=${`Undo “${entry.action}”?`} verb=${`Restore ${things(entry, left(entry))}`} act=${act}>
    ${entry.covered && html`<p>It covered <code>${entry.covered}</code>.</p>`}
    <p>Everything is restored unless it has been changed since. Follow-up jobs that the operation triggered are cancelled unless they have started.</p>
    ${entry.lost > 0 && html`<p>${jobs(entry.lost)} cannot be restored, because the undo log was full.</p>`}<//>`;
}

const Entry = ({ entry }) => html`<p class="soft">
  ${entry.by && `${entry.by}: `}${isSchedule(entry) ? "deleted" : `${entry.action},`}${" "}
  ${things(entry, left(entry))}${entry.covered && ` (${entry.covered})`},${" "}
  <${Time} at=${entry.at} />${" "}
  <${Action} to=${routes.undo(entry.id)} opens=${Question} given=${{ entry }}>Undo…<//></p>`;

export function Undo() {
  const list = useList("operation", "/v1/undo", { everyMs: 30_000, isSecondary: true });
  const items = list.data?.items.filter((entry) => left(entry) > 0) ?? [];
  const lines = items.map((entry) => html`<${Entry} key=${entry.id} entry=${entry} />`);
  const isPartial = Boolean(list.cursor || list.search || list.data?.next_cursor || (list.data && list.isOld));
  if (!lines.length && !isPartial) return false;
  return html`<div class="undoable">${lines.slice(0, SHOWN)}
    ${(isPartial || lines.length > SHOWN) && html`<details key="more">
      <summary>${isPartial ? "Find" : count(lines.length - SHOWN)} more that can be undone</summary>
      <${ListSearch} list=${list} hasShortcut=${false} />
      <${Paged} list=${list} empty="Nothing can be undone.">${lines.slice(SHOWN)}<//></details>`}</div>`;
}
