// The choice of a cell, the list of all cells, and the other cells' problems. They are shown only if the cluster has cells.
import { chosenCell } from "./api.js";
import { Picker } from "./controls.js";
import { count } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { chooseCell } from "./session.js";

const useCells = () => usePoll("/v1/cells", 5000).data?.items || [];

export function CellChoice() {
  const names = new Set([...useCells().map((cell) => cell.name), chosenCell() || "home"]);
  return html`<${Picker} label="Cell" value=${chosenCell() || "home"} choose=${chooseCell}
    options=${[...names].map((name) => [name, `Cell ${name}`])} />`;
}

/** Names the cells that an action on the target `to` covers. */
export function CoveredCells({ to }) {
  const names = useCells().map((cell) => cell.name);
  if (to.coversAllCells) return html`<p>This applies to all cells: ${names.join(", ")}.</p>`;
  if (chosenCell()) return html`<p>This applies only to the cell ${chosenCell()}.</p>`;
  return html`<p>This applies to the cell home, and to the other cells if its work is sharded.</p>`;
}

const PROBLEMS_POLL_MS = 10_000;

const CellLine = ({ name, severity, text }) => html`<li data-severity=${severity}>
  <span class="hidden">${severity}: </span><button class="link" onClick=${() => chooseCell(name)}>Cell ${name}</button> ${text}</li>`;

/** Shows nothing for a cell without problems. A cell whose problems cannot be read always gets a line. */
function CellProblems({ cell: { name, status } }) {
  const isReady = status === "ready";
  const { data, error } = usePoll(isReady ? "/v1/problems?limit=200" : "", PROBLEMS_POLL_MS, "leader", name);
  if (!isReady) return html`<${CellLine} name=${name} severity="critical" text=${`is ${status}.`} />`;
  if (error) return html`<${CellLine} name=${name} severity="warning" text=${`did not report its problems: ${error.message}`} />`;
  const [first, ...others] = data?.items || [];
  if (!first) return null;
  const amount = `${data.next_cursor ? "at least " : ""}${count(others.length + 1)}`;
  const summary = others.length ? `has ${amount} problems. The most urgent` : "has a problem";
  return html`<${CellLine} name=${name} severity=${first.severity} text=${`${summary}: ${first.text}`} />`;
}

/** The overview's lines for the cells that it does not show. */
export function OtherCellsProblems() {
  const others = useCells().filter((cell) => cell.name !== (chosenCell() || "home"));
  return html`<ul class="needs" aria-label="Other cells">${others.map((cell) => html`<${CellProblems} key=${cell.name} cell=${cell} />`)}</ul>`;
}

const COUNTS = { tenants: "Tenants", pending: "Pending", running: "Running", dead: "Failed", workers: "Workers" };

export function Cells() {
  const cells = useCells();
  return html`<section class="block"><header><h2>Cells</h2></header><table class="list">
    <thead><tr><th>Cell</th><th>Status</th>${Object.values(COUNTS).map((title) => html`<th class="right">${title}</th>`)}</tr></thead>
    <tbody>${cells.map((cell) => html`<tr key=${cell.name}>
      <td class="text name"><button class="link" onClick=${() => chooseCell(cell.name)}>${cell.name}</button></td>
      <td><span class=${`status ${cell.status === "ready" ? "completed" : "failed"}`}>${cell.status}</span></td>
      ${Object.keys(COUNTS).map((name) => html`<td class="right">${count(cell[name])}</td>`)}</tr>`)}</tbody></table>
    ${cells.flatMap((cell) => cell.warnings.map((text) => html`<p class="trouble">${cell.name}: ${text}</p>`))}
  </section>`;
}
