// The preview of a repair, and the question before a repair that needs a confirmation.
import { Dialog, openDialog } from "./actions.js";
import { count } from "./format.js";
import { html } from "./html.js";
import { onScreen } from "./refusals.js";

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
  lock_released: "ran under a lock that was released since",
  list_may_change: "its list is computed again",
};

export const NOT_COMPENSATED = "Nothing was refunded or otherwise compensated";

/** Names another repair by the choices of the replay dialog. */
function choicesText({ from_step: step, keep_steps: keepsSteps, failed_steps: failedSteps }) {
  const forcing = keepsSteps ? NOT_COMPENSATED : "Force the replay, which only the command line can do";
  const choices = [
    step !== undefined && `Start from ${step}`,
    keepsSteps && "Keep the completed steps",
    failedSteps === "repeat" && "Repeat the failed and undone steps",
    failedSteps === "force" && forcing,
  ];
  return choices.filter(Boolean).join(", and ") || "No further choice";
}

/** Lists other repairs. A replay has one for each job, so equal choices are shown once. */
function Alternatives({ alternatives, isReplay }) {
  const nameOf = (each) => (isReplay ? choicesText(each.options) : onScreen(`\`${each.command}\``));
  const offers = Map.groupBy(alternatives, (each) => `${nameOf(each)} ${each.effect}`);
  return [...offers.values()].map((equal) => {
    const name = nameOf(equal[0]);
    const warnings = new Set(equal.flatMap((each) => each.warnings));
    return html`<p><i>${name}</i>:
      ${" "}${equal[0].effect}. <b>${onScreen([...warnings].join(" "))}</b></p>`;
  });
}

/** Shows nothing for work without steps or risks, which its dialog describes already. */
export function RepairPreview({ preview, hasWarnings = true, isReplay = false }) {
  const hasSteps = preview?.work.some((each) => each.marks.length || ["step", "call", "value"].includes(each.kind));
  if (!hasSteps && !preview?.needs_confirmation) return null;
  return html`<div class="repair">
    ${hasWarnings && preview.warnings.map((text) => html`<p class="warning">${onScreen(text)}</p>`)}
    <p>${count(preview.kept)} kept, ${count(preview.old_key)} repeated with the old key, ${count(preview.new_key)} repeated with a new key.
      ${" "}Steps that have not run are not listed.</p>
    <ul class="again" tabindex="0">${preview.work.map((each) => html`<li>
      <b>${each.count > 1 && `${count(each.count)} × `}${each.name}</b>: ${ACTIONS[each.action]}
      <span class="soft"> · ${[each.job_id && `job ${each.job_id}`, each.status, ...each.marks.map((mark) => MARKS[mark])].filter(Boolean).join(" · ")}</span>
      ${each.error && html`<div class="why-failed">${each.error}</div>`}</li>`)}</ul>
    ${preview.omitted > 0 && html`<p class="soft">and ${count(preview.omitted)} more</p>`}
    <${Alternatives} alternatives=${preview.alternatives} isReplay=${isReplay} /></div>`;
}

const Confirm = ({ preview, answer, isReplay }) => html`<${Dialog} verb="Go ahead" isBad isWide
    title="This repair may repeat or skip an effect" act=${() => answer(true)}
    onClose=${() => answer(false)}>
  <${RepairPreview} preview=${preview} isReplay=${isReplay} /><//>`;

const agrees = (preview, isReplay) =>
  new Promise((answer) => openDialog(Confirm, undefined, { preview, answer, isReplay }));

/** Sends a repair. If its preview needs a confirmation, or changes after one, the user is asked first. */
export async function repair(run, body = {}, { isReplay = false } = {}) {
  let confirm = "if_unmarked";
  for (;;) {
    try {
      return await run.send({ ...body, confirm });
    } catch (error) {
      if (error.code !== "unconfirmed") throw error;
      if (await agrees(error.preview, isReplay)) confirm = error.preview.digest;
      else throw new Error("The repair was not confirmed.", { cause: error });
    }
  }
}
