// The dialog that edits a job that has not started yet.
import { useState } from "./hooks.js";
import { change } from "./api.js";
import { pretty } from "./format.js";
import { html } from "./html.js";
import { Dialog, Line } from "./parts.js";

const tell = (job, said) => change("PATCH", `/v1/jobs/${job.id}`, said);

/** Makes a delayed job due now, including a job that waits for a retry. */
export const runNow = (job) => tell(job, { delay_seconds: 0 });

export function Change({ job, close }) {
  const old = { queue: job.queue, priority: String(job.priority), payload: pretty(job.payload) };
  const [fields, set] = useState(old);
  const act = () => {
    const said = {};
    if (fields.queue !== old.queue) said.queue = fields.queue;
    if (fields.priority !== old.priority) said.priority = Number(fields.priority);
    try {
      if (fields.payload !== old.payload) said.payload = JSON.parse(fields.payload);
    } catch (error) {
      throw new Error(`This is not valid JSON: ${error.message}`);
    }
    return tell(job, said);
  };
  return html`<${Dialog} title=${`Change job ${job.id}`} verb="Save changes" act=${act} close=${close}
      isReady=${Object.keys(old).some((name) => fields[name] !== old[name])}>
    ${!job.isHidden && html`<label>Payload
      <textarea name="payload" spellcheck="false" rows=${Math.min(14, fields.payload.split("\n").length + 1)}
        value=${fields.payload} onInput=${(event) => set({ ...fields, payload: event.target.value })} /></label>`}
    <${Line} title="Queue" name="queue" fields=${fields} set=${set} />
    <${Line} title="Priority" name="priority" type="number" min="1" max="10" fields=${fields} set=${set} /><//>`;
}
