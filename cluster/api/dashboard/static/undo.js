// Lists the bulk operations of the last hour, with buttons to undo them.
import { Action, Dialog, review } from "./actions.js";
import { count, jobs } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Time } from "./parts.js";
import { repair } from "./repairs.js";
import { routes } from "./routes.js";

const SHOWN = 3;
const isSchedule = (entry) => entry.action === "delete schedule";
const things = (entry, number) => (isSchedule(entry) ? `schedule “${entry.schedule_id}”` : jobs(number));
const left = (entry) => entry.jobs - entry.undone - entry.lost - entry.left;

const NotRestored = ({ answer }) => html`<p class="trouble" role="alert">
    ${jobs(answer.left_count)} could not be restored${answer.left.length ? ":" : "."}</p>
  <ul>${answer.left.slice(0, 20).map((job) => html`<li>${job.id}: ${job.detail}</li>`)}</ul>`;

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
    <p>Everything is restored unless it has been changed since. Follow-up jobs that the operation triggered are cancelled unless they have started.</p>
    ${entry.lost > 0 && html`<p>${jobs(entry.lost)} cannot be restored, because the undo log was full.</p>`}<//>`;
}

export function Undo() {
  const items = usePoll("/v1/undo", 30_000).data?.items || [];
  return html`${items.filter((each) => left(each) > 0).slice(0, SHOWN).map((each) => html`<p class="soft" key=${each.id}>
      ${each.by && `${each.by}: `}${isSchedule(each) ? "deleted" : `${each.action},`} ${things(each, left(each))}, <${Time} at=${each.at} />${" "}
      <${Action} to=${routes.undo(each.id)} opens=${Question} given=${{ entry: each }}>Undo…<//></p>`)}`;
}
