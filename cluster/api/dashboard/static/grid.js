// The grid of a schedule: one column for each interval of its ledger, and one row for each step.
import { useLayoutEffect, useMemo, useRef, useState } from "./hooks.js";
import { Action, openDialog } from "./actions.js";
import { now, query } from "./api.js";
import { DateFilter, Picker, QuickSearch } from "./controls.js";
import { between, count, dateIn, duration, minuteIn } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Chips, Given, Trouble, go, link, schedulePath } from "./parts.js";
import { Backfill, Backfills, Rerun, RerunStale, Skip } from "./rerun.js";
import { routes } from "./routes.js";

const STATUSES = ["running", "completed", "failed", "cancelled", "missing", "late", "stale"];
const MARKS = { skipped: "accepted", partial: "partial", stale: "stale" }; // with their classes
const STEP_STYLES = { undone: "cancelled", undo_failed: "failed" }; // as on the page of a run
const SIZES = ["31", "100", "366"];
const OUTLIER = 4; // times the median duration
const CELLS_MAX = 20_000;
const KINDS = { triggered: "▸", backfilled: "↺" };
const MOVES = { ArrowLeft: [0, -1], ArrowRight: [0, 1], ArrowUp: [-1, 0], ArrowDown: [1, 0] };
const month = new Intl.DateTimeFormat(undefined, { month: "short", year: "numeric", timeZone: "UTC" });

const hasRun = (run) => Boolean(run.workflow_id || run.job_id);

/** Returns the most specific mark of a date, or "". */
const markOf = (run) => Object.keys(MARKS).find((mark) => run[`is_${mark}`]) || "";

/** Returns the status of a date. A rerun that has not had its turn is waiting, not running. */
const shownStatus = (run) => (run.status === "running" && run.reason === "waiting" ? "waiting" : run.status);

/** Returns the classes of a cell of this date. Only work that has succeeded can be stale or partial. */
function cellClass(run, status = shownStatus(run)) {
  const isMarked = run.is_skipped ? status === run.status : status === "completed";
  return `cell ${STEP_STYLES[status] ?? status} ${(isMarked && MARKS[markOf(run)]) || ""}`;
}

/** Returns the status of a date in words. */
const statusOf = (run) => [shownStatus(run), markOf(run), run.is_late && "late"].filter(Boolean).join(", ");

/** Returns the step ids of all runs. A step that only older runs have follows the step that preceded it there. */
function stepsOf(newestFirst) {
  const [ids, known] = [[], new Set()];
  for (const run of newestFirst)
    Object.keys(run.steps || {}).forEach((id, at, own) => {
      if (!known.has(id)) ids.splice(at ? ids.indexOf(own[at - 1]) + 1 : 0, 0, id);
      known.add(id);
    });
  return ids;
}

/** Gives each run a name, a short label and a group of labels. The label is the day, the hour or the minute, whichever
 * first tells the scheduled runs apart. */
function columnsOf(runs, timezone) {
  const columns = runs.map((run) => ({ run, time: minuteIn(run.nominal_at, timezone) }));
  const scheduled = columns.filter(({ run }) => run.kind !== "triggered");
  const repeats = (length) => scheduled.length - new Set(scheduled.map(({ run, time }) => (length === 10 ? run.date : time.slice(0, length)))).size;
  const end = !repeats(10) ? 10 : repeats(13) <= 1 ? 13 : 16; // One hour repeats when the clocks go back.
  return columns.map(({ run, time }) => ({
    run,
    name: end === 10 && run.kind !== "triggered" ? run.date : time,
    label: (end === 10 ? run.date : time).slice(end - 2, end),
    group: { 10: month.format(new Date(run.date)), 13: run.date, 16: `${time.slice(0, 13)}:00` }[end],
    seconds: run.started_at ? Math.max(0, between(run.started_at, run.finished_at || new Date(now()).toISOString())) : 0,
  }));
}

function groupsOf(columns) {
  const groups = [];
  for (const { group } of columns) {
    if (groups.at(-1)?.name === group) groups.at(-1).size += 1;
    else groups.push({ name: group, size: 1 });
  }
  return groups;
}

/** Moves the focus with the arrow keys. Only one button of the grid is a tab stop. */
function onGridKey(event) {
  const move = MOVES[event.key];
  if (!move) return;
  const rows = [...event.currentTarget.querySelectorAll("tr[data-row]")];
  const cell = event.target.closest("td, th");
  let [row, column] = [rows.indexOf(cell.parentElement), cell.cellIndex];
  let next;
  do next = rows[(row += move[0])]?.cells[(column += move[1])];
  while (next && !next.querySelector("button:enabled"));
  next?.querySelector("button").focus();
  event.preventDefault();
}

const justAfter = (time) => new Date(Date.parse(time) + 1).toISOString();

/** Returns the `times` that select exactly these neighbouring columns, given the oldest first,
 * their `dates`, and a `name` for them. A date may have many runs. */
function rangeOf(columns, timezone) {
  const { run: first, name } = columns[0];
  const last = columns.at(-1);
  const from = first.is_range ? justAfter(first.interval_start) : first.nominal_at;
  const firstName = first.is_range ? minuteIn(first.interval_start, timezone) : name;
  return {
    times: { from, to: justAfter(last.run.nominal_at) },
    dates: { from: first.is_range ? dateIn(from, timezone) : first.date, to: last.run.date },
    name: firstName === last.name ? firstName : `${firstName} to ${last.name}`,
  };
}

/** `rerun` has the properties of the dialog that reruns dates. */
function Table({ columns, steps, chosenRun, chosenStep, schedule, rerun }) {
  const backfill = (run) => openDialog(Backfill, routes.backfill(schedule.id), {
    schedule,
    range: rangeOf(columns.filter((column) => column.run === run), schedule.timezone),
  });
  // A run that was rerun days later lasted for days. Its bar is cut off, so that the others remain comparable.
  const durations = columns.filter(({ run }) => hasRun(run)).map((each) => each.seconds).sort((a, b) => a - b);
  const longest = Math.min(durations.at(-1) ?? 0, OUTLIER * durations[durations.length >> 1] || Infinity);
  const open = (run, step = "") => !hasRun(run) ? backfill(run) : go(run.workflow_id ? { workflow: run.workflow_id, step, job: "" } : { job: run.job_id });
  const classOf = (run, index) => `${chosenRun && chosenRun === (run.workflow_id || run.job_id) ? "chosen" : ""} ${
    index && columns[index - 1].group !== columns[index].group ? "first" : ""}`;
  const classes = columns.map(({ run }, index) => classOf(run, index));
  return html`<table onKeyDown=${onGridKey} aria-label="Runs by step">
    <thead>
      <tr class="groups"><th />${groupsOf(columns).map(({ name, size }) => html`<th colspan=${size} title=${name}><span>${name}</span></th>`)}</tr>
      <tr data-row class="durations"><th><span>Duration</span> <span>${longest < durations.at(-1) && "≥ "}${duration(longest)}</span></th>${columns.map(({ run, name, label, seconds }, index) => {
        const about = !hasRun(run) ? `${name}: ${statusOf(run)}, ${run.text}` : `Run ${name}: ${statusOf(run)}, ${duration(seconds)}${run.kind in KINDS ? `, ${run.kind}` : ""}${
          run.superseded.length ? `, supersedes ${run.superseded.join(", ")}` : ""}${
          run.inputs.length ? `, built on ${[...new Set(run.inputs.map((each) => each.schedule_id))].join(", ")}` : ""}`;
        return html`<th key=${run.nominal_at} class=${classes[index]}><button title=${about} aria-label=${about}
            tabindex=${index === columns.length - 1 ? 0 : -1} onClick=${() => open(run)}>
          <i class=${cellClass(run)} style=${{ height: `${14 + (longest ? 36 * Math.min(seconds / longest, 1) : 0)}px` }}>${run.status === "failed" ? "" : KINDS[run.kind]}</i><span class=${run.is_late ? "late" : ""}>${label}</span></button></th>`;
      })}</tr></thead>
    <tbody>${steps.map((step) => html`<tr data-row key=${step} class=${step === chosenStep ? "chosen" : ""}>
      <th scope="row"><${Action} class="link" tabindex="-1" title=${`Rerun from ${step}`}
        to=${routes.rerunDates(schedule.id)} opens=${Rerun} given=${{ ...rerun, step }}>${step}<//></th>
      ${columns.map(({ run, name }, index) => {
        const status = !hasRun(run) ? run.status : run.steps && Object.hasOwn(run.steps, step) ? run.steps[step] : "";
        const about = `${step}, ${name}: ${status.replace("_", " ")}${hasRun(run) ? "" : `, ${run.text}`}`;
        return html`<td key=${run.nominal_at} class=${classes[index]}>${status
          ? html`<button class=${cellClass(run, status)} tabindex="-1" title=${about} aria-label=${about} onClick=${() => open(run, step)} />`
          : !run.steps && html`<span class="soft" title="The steps of this run are no longer kept.">·</span>`}</td>`;
      })}</tr>`)}</tbody></table>`;
}

/** Lists why dates have not succeeded or are stale. Neighbours with the same reason share a line. */
function Reasons({ runs, schedule }) {
  const { timezone } = schedule;
  const groups = [];
  const columns = columnsOf(runs, timezone);
  columns.forEach((column, at) => {
    if (!column.run.text) return;
    const later = columns[at - 1]?.run;
    const isAlike = column.run.text === later?.text && statusOf(column.run) === statusOf(later);
    if (isAlike && column.run.interval_end === later.interval_start) groups.at(-1).unshift(column);
    else groups.push([column]);
  });
  return groups.length > 0 && html`<ul class="date-reasons" aria-label="Dates that have not succeeded">${groups.map((group) => {
    const [{ run }] = group;
    const given = { schedule, range: rangeOf(group, timezone) };
    return html`<li key=${run.nominal_at}><i class=${cellClass(run)} /><b>${given.range.name}</b>
      <span>${hasRun(run) ? run.text : `${run.status}: ${run.text}`}${run.is_skipped && " (skipped)"}</span>
      ${run.is_late && html`<span class="status failed">late</span>`}
      ${!hasRun(run) && run.reason !== "waiting" && html`<${Action} class="link"
        to=${routes.backfill(schedule.id)} opens=${Backfill} given=${given}>Run…<//>`}
      ${run.is_late && run.status !== "running" && !run.is_queued
        && html`<${Action} class="link" to=${routes.skipDates(schedule.id)} opens=${Skip}
          given=${given}>Skip…<//>`}</li>`;
  })}</ul>`;
}

const Legend = () => html`<p class="legend soft">
  ${["completed", "running", "failed", "cancelled", "skipped", "waiting", "missing"].map((status) => html`<span><i class=${`cell ${status}`} />${status}</span>`)}
  <span><i class="cell completed stale" />stale</span><span><i class="cell completed partial" />partial</span>
  <span><i class="cell accepted" />date skipped</span><span><b class="late">07</b>late</span>
  <span>↺ backfilled</span><span>▸ started by hand</span></p>`;

/** The screen of one schedule's runs. `children` is a function of the schedule that returns further buttons. */
export function Grid({ id, fields, children }) {
  const [search, setSearch] = useState("");
  const { data: schedule, error } = usePoll(schedulePath(id), 5000);
  const limit = SIZES.includes(fields.runs) ? fields.runs : SIZES[0];
  const filters = { to: fields.to, status: fields.status, limit, cursor: fields.from, steps: "true" };
  const poll = usePoll(`${schedulePath(id)}/dates?${query(filters)}`, limit === SIZES[0] ? 1500 : 5000);
  const runs = poll.data?.items || [];
  const steps = useMemo(() => stepsOf(runs), [poll.data]);
  const matching = steps.filter((step) => step.toLowerCase().includes(search.toLowerCase()));
  const shown = matching.slice(0, Math.floor(CELLS_MAX / Math.max(runs.length, 1)));
  const chosen = fields.workflow || fields.job;
  const date = (runs.find((run) => run.workflow_id === chosen) || runs.find(hasRun))?.date;
  const rerun = { schedule, steps, from: date };
  const isLoaded = Boolean(schedule) && runs.length > 0;
  const reasons = useMemo(
    () => isLoaded && html`<${Reasons} runs=${runs} schedule=${schedule} />`,
    [poll.data, schedule?.version],
  );
  // The live counts render this screen twice a second, but the table has thousands of cells.
  const table = useMemo(
    () => isLoaded && html`<${Table} columns=${columnsOf(runs.toReversed(), poll.data.timezone)}
      steps=${shown} chosenRun=${chosen} chosenStep=${chosen && fields.step} schedule=${schedule}
      rerun=${rerun} />`,
    [poll.data, search, chosen, fields.step, schedule?.version],
  );
  const box = useRef(null);
  useLayoutEffect(() => {
    // The panel of the chosen run narrows the grid. Keep that run's column in sight.
    const column = box.current?.querySelector("thead .chosen");
    if (!column) return;
    const [cell, names, frame] = [column, column.parentElement.cells[0], box.current].map((each) => each.getBoundingClientRect());
    if (cell.left < names.right || cell.right > frame.right) box.current.scrollBy({ left: cell.left - (names.right + frame.right) / 2 });
  }, [isLoaded, chosen]);
  const filter = (changes) => go({ ...changes, from: "" });
  return html`<div class="runs">
    <header><h2><a href=${link("schedules")}>Schedules</a> / ${id}</h2>
      ${schedule && html`<div class="buttons">
        <${Action} class="main" to=${routes.backfill(id)} opens=${Backfill}
          given=${{ schedule }}>Backfill…<//>
        ${runs.some((run) => run.is_stale) && html`<${Action} to=${routes.rerunStale(id)}
          opens=${RerunStale} given=${{ schedule }}>Rerun stale dates…<//>`}
        ${steps.length > 0 && html`<${Action} to=${routes.rerunDates(id)} opens=${Rerun}
          given=${rerun}>Rerun dates…<//>`}${children(schedule)}</div>`}</header>
    ${schedule ? html`<p class="under">${schedule.explanation} ${schedule.paused && html`<span class="status held">paused</span>`}</p>
      <${Backfills} schedule=${schedule} />` : !poll.error && html`<${Trouble} error=${error} />`}
    <div class="filters">
      <${Chips} values=${STATUSES} chosen=${fields.status} choose=${(status) => filter({ status })} />
      <${DateFilter} label="Up to" name="until" date=${fields.to}
        choose=${(to) => filter({ to })} />
      <${Picker} label="Number of runs" value=${limit} choose=${(size) => filter({ runs: size })}
        options=${SIZES.map((size) => [size, `${size} runs`])} />
      ${steps.length > 0 && html`<${QuickSearch} data-filter label="Find a step"
        placeholder="Find a step" text=${search} search=${setSearch} />`}
    </div>
    <${Given} poll=${poll} empty=${fields.status || fields.to ? "No run matches." : "This schedule has not run yet. Use Backfill to run it for past dates."}>
      <div class="matrix" ref=${box}>${table}</div>
      ${shown.length < matching.length && html`<p class="soft">The first ${count(shown.length)} of ${count(matching.length)} steps are shown. Search for a step, or show fewer runs.</p>`}
      <${Legend} />${reasons}<//>
    <div class="pages">
      ${poll.data?.next_cursor && html`<button onClick=${() => go({ from: poll.data.next_cursor })}>Older</button>`}
      ${fields.from && html`<button onClick=${() => go({ from: "" })}>Newest</button>`}
    </div>
  </div>`;
}
