// The button that pauses or resumes a queue, a task, a key or a schedule.
import { Action, Dialog } from "./actions.js";
import { CoveredCells } from "./cells.js";
import { Fields, useForm } from "./fields.js";
import { html } from "./html.js";
import { hasCells } from "./session.js";

const EFFECT = "New jobs are still accepted, but do not start. Running jobs continue.";

export function Pause({ to, name, effect = EFFECT }) {
  const form = useForm({
    note: { title: "Reason", kind: "text", isOptional: true, attributes: { maxlength: 500 } },
  });
  return html`<${Dialog} title=${`Pause ${name}?`} verb="Pause"
      act=${(run) => run.send(form.values)}>
    <p>${effect}</p>${hasCells() && html`<${CoveredCells} to=${to} />`}
    <${Fields} form=${form} /><//>`;
}

const Resume = ({ to, name, act }) => html`<${Dialog} title=${`Resume ${name}?`} verb="Resume" act=${act}>
  <${CoveredCells} to=${to} /><//>`;

export function PauseOrResume({ isPaused, pause, resume, resumeAct, ...given }) {
  if (isPaused && hasCells()) {
    return html`<${Action} key="resume" to=${resume} opens=${Resume}
      given=${{ ...given, act: resumeAct }}>Resume…<//>`;
  }
  if (isPaused) return html`<${Action} key="resume" to=${resume} act=${resumeAct}>Resume<//>`;
  return html`<${Action} key="pause" to=${pause} opens=${Pause} given=${given}>Pause…<//>`;
}
