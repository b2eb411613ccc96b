// The preview of a repair, and the question before a repair that needs a confirmation.
import { Dialog, openDialog } from "./actions.js";
import { count } from "./format.js";
import { html } from "./html.js";

const ACTIONS = { kept: "kept", old_key: "repeated, old key", new_key: "repeated, new key" };
const MARKS = {
  key_read: "has read its key",
  key_unknown: "may have used a key",
  key_may_change: "its new job may get other keys",
  key_stays: "its key may be the job's public id, which stays",
  path_may_change: "the code may take another path",
  maybe_compensated: "a handler may have compensated it",
  after_undo: "followed undone work",
  outlasts_undo: "outlasts an undo",
  list_may_change: "its list is computed again",
};

/** Shows nothing for work without steps or risks, which its dialog describes already. */
export function RepairPreview({ preview, hasWarnings = true }) {
  const hasSteps = preview?.work.some((each) => each.marks.length || ["step", "call", "value"].includes(each.kind));
  if (!hasSteps && !preview?.needs_confirmation) return null;
  return html`<div class="repair">
    ${hasWarnings && preview.warnings.map((text) => html`<p class="warning">${text}</p>`)}
    <p>${count(preview.kept)} kept, ${count(preview.old_key)} repeated with the old key, ${count(preview.new_key)} repeated with a new key.
      ${" "}Steps that have not run are not listed.</p>
    <ul class="again" tabindex="0">${preview.work.map((each) => html`<li>
      <b>${each.count > 1 && `${count(each.count)} × `}${each.name}</b>: ${ACTIONS[each.action]}
      <span class="soft"> · ${[each.job_id && `job ${each.job_id}`, each.status, ...each.marks.map((mark) => MARKS[mark])].filter(Boolean).join(" · ")}</span>
      ${each.error && html`<div class="why-failed">${each.error}</div>`}</li>`)}</ul>
    ${preview.omitted > 0 && html`<p class="soft">and ${count(preview.omitted)} more</p>`}
    ${preview.alternatives.map((each) => html`<p><code>${each.command}</code> ${each.effect}. <b>${each.warnings.join(" ")}</b></p>`)}</div>`;
}

const Confirm = ({ preview, answer }) => html`<${Dialog} verb="Go ahead" isBad isWide
    title="This repair may repeat or skip an effect" act=${() => answer(true)}
    onClose=${() => answer(false)}>
  <${RepairPreview} preview=${preview} /><//>`;

const agrees = (preview) =>
  new Promise((answer) => openDialog(Confirm, undefined, { preview, answer }));

/** Sends a repair. If its preview needs a confirmation, or changes after one, the user is asked first. */
export async function repair(run, body = {}) {
  let confirm = "if_unmarked";
  for (;;) {
    try {
      return await run.send({ ...body, confirm });
    } catch (error) {
      if (error.code !== "unconfirmed") throw error;
      if (await agrees(error.preview)) confirm = error.preview.digest;
      else throw new Error("The repair was not confirmed.");
    }
  }
}
