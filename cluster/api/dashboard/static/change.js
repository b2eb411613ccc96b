// The dialog that edits a job that has not started yet.
import { Dialog } from "./actions.js";
import { PRIORITY } from "./editors.js";
import { Fields, useForm } from "./fields.js";
import { html } from "./html.js";

export function Change({ job }) {
  const form = useForm({
    payload: !job.isHidden && {
      title: "Payload",
      kind: "json",
      initial: job.payload,
      isRequired: true,
    },
    queue: { title: "Queue", kind: "name", initial: job.queue, isRequired: true },
    priority: { ...PRIORITY, initial: job.priority, isRequired: true },
  });
  return html`<${Dialog} title=${`Change job ${job.id}`} verb="Save changes"
      act=${(run) => run.send(form.changes)} isReady=${Object.keys(form.changes).length > 0}>
    <${Fields} form=${form} /><//>`;
}
