// The forms that submit a job and that create or edit a schedule.
import { useEffect, useState } from "./hooks.js";
import { change, readLocal } from "./api.js";
import { useApps } from "./apps.js";
import { pretty, zonedTime } from "./format.js";
import { html } from "./html.js";
import { JsonArea, Preview, Select, Suggestions, jsonOf, numberOf, optionsOf, usePostOnce, usePreview } from "./inputs.js";
import { usePoll } from "./live.js";
import { Parameters, textsOf, valuesOf } from "./parameters.js";
import { Dialog, Line, Trouble, go, schedulePath } from "./parts.js";

const LABELS = {
  id: "Id", name: "Task", queue: "Queue", payload: "Payload", priority: "Priority", run_at: "Start at", unique_key: "Unique key",
  options: "Other options", schedule: "Cron", every_seconds: "Every", timezone: "Time zone", template: "Template",
  parameters: "Parameter", workflow: "Workflow",
};

function TaskFields({ fields, set, isHidden }) {
  const names = (path) => usePoll(path, 0).data?.items.map((each) => each.name).filter((name) => name !== "*") || [];
  const tasks = [...names("/v1/tasks?limit=200"), ...names("/v1/jobs?limit=50&preview=1")];
  return html`<${Line} title="Task" name="name" required list="tasks" autocomplete="off" fields=${fields} set=${set} />
    <${Suggestions} id="tasks" values=${tasks} />
    <${Line} title="Queue" name="queue" list="queues" autocomplete="off" placeholder="the task's default" fields=${fields} set=${set} />
    <${Suggestions} id="queues" values=${names("/v1/queues?limit=200")} />
    ${!isHidden && html`<${JsonArea} title="Payload" name="payload" placeholder='{"to": "ada@example.com"}' fields=${fields} set=${set} />`}`;
}

const OtherOptions = (given) => html`<${JsonArea} title="Other options" hint="JSON, as in the HTTP API" name="options" ...${given} />`;

// -- jobs --------------------------------------------------------------------------------------

export function SubmitJob({ close }) {
  const [fields, set] = useState({ name: "", queue: "", payload: "", priority: "", run_at: "", unique_key: "", options: "" });
  const post = usePostOnce();
  const act = async (report) => {
    const job = await post("/v1/jobs", {
      name: fields.name.trim(),
      queue: fields.queue.trim() || undefined,
      payload: jsonOf(fields.payload, "payload"),
      priority: numberOf(fields.priority),
      run_at: fields.run_at ? new Date(fields.run_at).toISOString() : undefined,
      unique_key: fields.unique_key || undefined,
      ...optionsOf(fields.options),
    }, report);
    go({ job: job.job_id });
  };
  const bound = { fields, set };
  return html`<${Dialog} title="Submit a job" verb="Submit" act=${act} close=${close} labels=${LABELS}>
    <${TaskFields} ...${bound} />
    <details><summary>More options</summary>
      <${Line} title="Priority" name="priority" type="number" placeholder="1 to 10" ...${bound} />
      <${Line} title="Start at" name="run_at" type="datetime-local" ...${bound} />
      <${Line} title="Unique key" name="unique_key" ...${bound} />
      <${OtherOptions} placeholder='{"max_retries": 5, "tags": ["manual"]}' ...${bound} /></details><//>`;
}

// -- schedules ---------------------------------------------------------------------------------

const UNITS = [["86400", "days"], ["3600", "hours"], ["60", "minutes"], ["1", "seconds"]];
const STARTS = [["job", "A job"], ["template", "A workflow template"], ["workflow", "A workflow, written as JSON"]];
const OVERLAPS = [
  ["skip", "Skip the new run"], ["buffer_one", "Queue one run"], ["buffer_all", "Queue all runs"], ["allow_all", "Run both"],
  ["cancel_other", "Cancel the old run and wait for it"], ["terminate_other", "Stop the old run at once"],
];
const CATCHUPS = [["one", "Start one run for all"], ["all", "Start each of them"], ["skip", "Skip them"]];
const TRIGGER = ["schedule", "every_seconds", "anchor", "at", "any_of"];
const TIMING = [
  "except", "timezone", "dst", "calendars", "on_holiday", "windows", "outside_window", "blackouts", "start_at", "end_at", "jitter_seconds",
];
/** The cluster fills in template parameters with these names for each run. */
const AUTOMATIC = ["run_date", "nominal_at", "interval_start", "interval_end", "interval_start_date"];
const PREVIEWED = 5;

const picked = (source, names) => Object.fromEntries(names.filter((name) => source[name] != null).map((name) => [name, source[name]]));
const textOf = (value) => (value == null ? "" : pretty(value));

/** Returns the initial contents of the form for a stored schedule, or for a new one. */
function fieldsOf(stored) {
  const seconds = stored.every_seconds || 3600;
  const [unit] = UNITS.find(([size]) => seconds % size === 0) || UNITS.at(-1);
  return {
    id: stored.id || "",
    starts: stored.template ? "template" : stored.starts || "job",
    name: stored.name || "",
    queue: stored.queue || "",
    payload: textOf(stored.exact?.payload),
    template: stored.template || "",
    workflow: textOf(stored.exact?.workflow),
    trigger: stored.every_seconds ? "interval" : stored.at || stored.any_of ? "stored" : "cron",
    schedule: stored.schedule || "",
    every_seconds: String(seconds / unit),
    unit,
    timezone: stored.timezone || Intl.DateTimeFormat().resolvedOptions().timeZone,
    overlap: stored.overlap || "skip",
    catchup: stored.catchup || "one",
    options: "",
  };
}

function timingOf(fields) {
  const trigger = { cron: { schedule: fields.schedule.trim() }, interval: { every_seconds: fields.every_seconds * fields.unit } };
  return { ...trigger[fields.trigger], timezone: fields.timezone.trim(), overlap: fields.overlap, catchup: fields.catchup };
}

function workOf(fields) {
  if (fields.starts === "template") return { template: fields.template };
  if (fields.starts === "workflow") return { workflow: jsonOf(fields.workflow, "workflow") };
  return { name: fields.name.trim(), queue: fields.queue.trim() || undefined, payload: jsonOf(fields.payload, "payload") };
}

/** Returns the body of a PATCH: the fields that differ, with null for those that were emptied. */
const changesOf = (before, after) => Object.fromEntries(Object.entries(after)
  .filter(([name, value]) => JSON.stringify(value) !== JSON.stringify(before[name]))
  .map(([name, value]) => [name, value ?? null]));

/** Returns the parameters that the form asks for. Dates and times are text fields, so that they can hold placeholders. */
const askedParameters = (template, stored) => Object.fromEntries(Object.entries(template?.parameters || {})
  .filter(([name]) => !AUTOMATIC.includes(name))
  .map(([name, each]) => [name, {
    ...each,
    ...(["date", "time"].includes(each.type) && { type: "string", description: each.description || `a ${each.type}, or a placeholder such as {{ quorate.run_date }}` }),
    ...(Object.hasOwn(stored, name) && { default: stored[name] }),
  }]));

/** Returns the path and body of the request that previews the form. A diff is exact for a stored schedule, but it needs
 * the right to see payloads. */
function previewRequest(stored, fields, initial) {
  let options = {};
  try {
    options = optionsOf(fields.options);
  } catch {
    // The error is reported when the form is submitted.
  }
  const timing = { ...(stored.id ? changesOf(timingOf(initial), timingOf(fields)) : timingOf(fields)), ...options };
  if (fields.trigger === "cron" && !fields.schedule.trim()) return ["", null];
  if (stored.id && !stored.isHidden) return [`${schedulePath(stored.id)}/diff?count=${PREVIEWED}`, timing];
  const kept = picked(stored, TRIGGER.some((name) => name in timing) ? TIMING : [...TIMING, ...TRIGGER]);
  return ["/v1/schedules/preview", { ...kept, ...timing, id: fields.id.trim() || undefined, count: PREVIEWED, omitted: true }];
}

function NextRuns({ data }) {
  const [runs, explanation] = [data.next || data.after, data.explanation || data.explanation_after];
  return html`<p>${explanation}</p>
    ${data.explanation_before && data.explanation_before !== explanation && html`<p class="soft">Before: ${data.explanation_before}</p>`}
    <ol class="coming">${runs.map((each) => html`<li class=${each.runs ? "" : "out"}>
      <time title=${each.utc}>${zonedTime(each.local)}</time> <span class="soft">${each.note}</span></li>`)}</ol>
    ${!runs.length && html`<p class="soft">There are no further runs.</p>`}`;
}

/** Warns that code declares a schedule, and so will overwrite changes to it. */
function Declared({ schedule }) {
  const isThis = (each) => each.kind === "schedule" && each.stored_as === schedule.id;
  const owner = useApps(0, "stale").find((app) => app.declarations.some(isThis));
  if (owner) {
    return html`<p class="warning">This schedule belongs to the application ${owner.name}. ${owner.declarations.find(isThis).stopped_at
      ? "The current version no longer declares it. A version that declares it again will revert your changes."
      : "The next deploy will revert your changes, so make them in the code too. To delete the schedule, remove it from the code."}</p>`;
  }
  const path = schedule.tags?.find((tag) => tag.startsWith("declared-in:"))?.replace("declared-in:", "");
  return path && html`<p class="warning">This schedule is declared in the code of ${path}. The next worker that starts will revert your changes, so make them in the code too.</p>`;
}

function ScheduleForm({ stored, close }) {
  const [initial] = useState(() => fieldsOf(stored));
  const [fields, set] = useState(initial);
  const [typed, type] = useState(new Map());
  const post = usePostOnce();
  const templates = usePoll(fields.starts === "template" ? "/v1/templates?limit=500" : "", 0);
  const usable = templates.data?.items.filter((each) => each.kind === "workflow") || [];
  const isSameTemplate = fields.template === initial.template;
  const storedParameters = (isSameTemplate && stored.exact?.parameters) || {};
  const parameters = askedParameters(usable.find((each) => each.name === fields.template), storedParameters);
  const texts = textsOf(parameters, typed);
  const preview = usePreview(...previewRequest(stored, fields, initial));
  const act = async (report) => {
    const [wanted, more] = [{ ...workOf(fields), ...timingOf(fields) }, optionsOf(fields.options)];
    if (fields.starts === "template" && (typed.size || !isSameTemplate)) {
      const { values, wrong } = valuesOf(parameters, texts);
      for (const [name, message] of wrong) throw Object.assign(new Error(message), { pointer: `/parameters/${name}` });
      wanted.parameters = { ...picked(storedParameters, AUTOMATIC), ...values };
    }
    if (stored.id) {
      const changes = { ...changesOf({ ...workOf(initial), ...timingOf(initial) }, wanted), ...more };
      return change("PATCH", schedulePath(stored.id), changes, { "If-Match": `"${stored.version}"` });
    }
    const created = await post("/v1/schedules", { id: fields.id.trim(), ...wanted, ...more }, report);
    return go({ schedule: created.id });
  };
  const bound = { fields, set };
  const triggers = [["cron", "A cron expression"], ["interval", "A fixed interval"]];
  if (initial.trigger === "stored") triggers.push(["stored", "The stored times or triggers"]);
  const names = new Set([initial.template, ...usable.map((each) => each.name)]);
  return html`<${Dialog} title=${stored.id ? `Edit schedule ${stored.id}` : "New schedule"} verb=${stored.id ? "Save changes" : "Create schedule"}
      act=${act} close=${close} labels=${LABELS} isWide>
    ${stored.id && html`<${Declared} schedule=${stored} />`}
    <div class="two"><div>
      ${!stored.id && html`<${Line} title="Id" name="id" required placeholder="nightly-report" autocomplete="off" ...${bound} />
        <${Select} title="Starts" name="starts" options=${STARTS} ...${bound} />`}
      ${fields.starts === "job" && html`<${TaskFields} isHidden=${stored.isHidden} ...${bound} />`}
      ${fields.starts === "template" && html`<${Select} title="Template" name="template" options=${[...names].map((name) => [name, name || "…"])}
          fields=${fields} set=${(next) => { set(next); type(new Map()); }} />
        <${Trouble} error=${templates.error} />
        ${!stored.isHidden && html`<${Parameters} parameters=${parameters} texts=${texts} wrong=${new Map()}
          set=${(name, value) => type(new Map(typed).set(name, value))} />`}`}
      ${fields.starts === "workflow" && !stored.isHidden && html`<${JsonArea} title="Workflow" name="workflow" required
        placeholder='{"name": "etl", "steps": [{"id": "load", "name": "load"}]}' ...${bound} />`}
      ${stored.isHidden && html`<p class="soft">This key may not see payloads. They stay as they are.</p>`}
      <details><summary>More options</summary>
        <${Select} title="If runs overlap" name="overlap" options=${OVERLAPS} ...${bound} />
        <${Select} title="Missed runs" name="catchup" options=${CATCHUPS} ...${bound} />
        <${OtherOptions} placeholder='{"calendars": ["holidays"], "jitter_seconds": 60}' ...${bound} /></details>
    </div><div>
      <${Select} title="When" name="trigger" options=${triggers} ...${bound} />
      ${fields.trigger === "cron" && html`<${Line} title="Cron" name="schedule" required placeholder="0 2 * * *" autocomplete="off" ...${bound} />`}
      ${fields.trigger === "interval" && html`<${Line} title="Every" name="every_seconds" type="number" step="any" required ...${bound} />
        <${Select} title="Unit" name="unit" options=${UNITS} ...${bound} />`}
      <${Line} title="Time zone" name="timezone" required list="zones" autocomplete="off" ...${bound} />
      <${Suggestions} id="zones" values=${["UTC", ...Intl.supportedValuesOf("timeZone")]} />
      <${Preview} title="Next runs" preview=${preview} labels=${LABELS} hint="Enter a cron expression to see the next runs.">
        ${(data) => html`<${NextRuns} data=${data} />`}<//>
    </div></div><//>`;
}

/** Creates a schedule, or edits the one with this id. The form is filled from one version of the schedule, and saving
 * fails if somebody else has changed the schedule since. */
export function EditSchedule({ id, close }) {
  const [loaded, set] = useState(id ? {} : { stored: {} });
  useEffect(() => {
    if (!id) return;
    readLocal(schedulePath(id), undefined, true).then(
      ({ text, isHidden }) => set({ stored: { ...JSON.parse(text), exact: jsonOf(text), isHidden } }),
      (error) => set({ error }),
    );
  }, []);
  if (loaded.stored) return html`<${ScheduleForm} stored=${loaded.stored} close=${close} />`;
  return loaded.error && html`<${Dialog} title=${`Edit schedule ${id}`} verb="Save changes" isReady=${false} close=${close}>
    <${Trouble} error=${loaded.error} /><//>`;
}
