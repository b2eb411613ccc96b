// The choice of a cell and the list of all cells. Both are shown only if the cluster has cells.
import { chooseCell, chosenCell } from "./api.js";
import { count } from "./format.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";

const useCells = () => usePoll("/v1/cells", 5000).data?.items || [];

export function CellChoice() {
  const names = new Set([...useCells().map((cell) => cell.name), chosenCell() || "home"]);
  return html`<select aria-label="Cell" value=${chosenCell() || "home"} onChange=${(event) => chooseCell(event.target.value)}>
    ${[...names].map((name) => html`<option key=${name} value=${name}>Cell ${name}</option>`)}</select>`;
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
