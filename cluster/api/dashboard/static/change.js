// The dialog that edits a pending job.
import { Dialog } from "./actions.js";
import { requireFit } from "./contracts.js";
import { PRIORITY } from "./editors.js";
import { useSave } from "./edits.js";
import { Fields, useForm } from "./fields.js";
import { html } from "./html.js";
import { useHasSteps } from "./steps.js";

export function Change({ to, job }) {
  const save = useSave(to.path, job);
  const hasSteps = useHasSteps(job);
  const form = useForm({
    payload: !job.isHidden && hasSteps === false && {
      title: "Payload",
      kind: "json",
      initial: job.payload,
      isRequired: true,
    },
    queue: { title: "Queue", kind: "name", initial: job.queue, isRequired: true },
    priority: { ...PRIORITY, initial: job.priority, isRequired: true },
  });
  const act = async (run) => {
    if ("payload" in form.changes) await requireFit({ ...form.values, name: job.name }, job.payload);
    return save(run, form.changes);
  };
  return html`<${Dialog} title=${`Change job ${job.id}`} verb="Save changes"
      act=${act} isReady=${Object.keys(form.changes).length > 0}>
    ${hasSteps && html`<p class="soft">The payload cannot be changed here, because the function has
      ${" "}started. If the function fails or stops, correct the payload with Replay.</p>`}
    <${Fields} form=${form} /><//>`;
}
