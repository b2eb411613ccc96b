// The button that pauses or resumes a queue, a task, a key or a schedule.
import { Action, Dialog } from "./actions.js";
import { Fields, useForm } from "./fields.js";
import { html } from "./html.js";

const EFFECT = "New jobs are still accepted, but do not start. Running jobs continue.";

export function Pause({ name, effect = EFFECT }) {
  const form = useForm({
    note: { title: "Reason", kind: "text", isOptional: true, attributes: { maxlength: 500 } },
  });
  return html`<${Dialog} title=${`Pause ${name}?`} verb="Pause"
      act=${(run) => run.send(form.values)}>
    <p>${effect}</p><${Fields} form=${form} /><//>`;
}

export function PauseOrResume({ isPaused, pause, resume, ...given }) {
  if (isPaused) return html`<${Action} key="resume" to=${resume}>Resume<//>`;
  return html`<${Action} key="pause" to=${pause} opens=${Pause} given=${given}>Pause…<//>`;
}
