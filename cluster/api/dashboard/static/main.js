// The page's frame: navigation, connection status and keyboard shortcuts.
import { useEffect, useLayoutEffect, useState } from "./hooks.js";
import { render } from "./preact.js";
import { Overlays } from "./actions.js";
import { Alerts } from "./alerts.js";
import { chosenCell, storedKey } from "./api.js";
import { Apps } from "./apps.js";
import { CellChoice } from "./cells.js";
import { Cluster } from "./cluster.js";
import { Failures } from "./failures.js";
import { brief } from "./format.js";
import { html } from "./html.js";
import { Job } from "./job.js";
import { Jobs } from "./jobs.js";
import { beginUpdates, pause, useLive, usePoll } from "./live.js";
import { Now } from "./now.js";
import { Drawer, go, link, place, visit } from "./parts.js";
import { Questions } from "./questions.js";
import { Queues } from "./queues.js";
import { Report } from "./report.js";
import { Schedules } from "./schedules.js";
import { beginSession, chooseCell, hasCells, needsKey, useSession } from "./session.js";
import { Interrupted, Offline, SignedIn, SignedOut } from "./signin.js";
import { Templates } from "./templates.js";
import { Undo } from "./undo.js";
import { Workflows } from "./workflows.js";

const SCREENS = {
  now: { title: "Now", key: "n", view: Now },
  jobs: { title: "Jobs", key: "j", view: Jobs, hasUndo: true, count: (c) => c.jobs.pending + c.jobs.running },
  failures: { title: "Failures", key: "f", view: Failures, hasUndo: true, count: (c) => c.dead_letters, isBad: true },
  questions: { title: "Questions", key: "u", view: Questions, count: (c) => c.questions },
  schedules: { title: "Schedules", key: "s", view: Schedules, hasUndo: true, count: (c) => c.schedules },
  workflows: { title: "Workflows", key: "w", view: Workflows },
  templates: { title: "Templates", key: "m", view: Templates },
  queues: { title: "Queues", key: "q", view: Queues, hasUndo: true },
  report: { title: "Report", key: "r", view: Report },
  alerts: { title: "Alerts", key: "a", view: Alerts },
  apps: { title: "Applications", key: "v", view: Apps },
  cluster: { title: "Cluster", key: "c", view: Cluster },
};
const KEYS = [
  ...Object.values(SCREENS).map(({ key, title }) => [key, title]),
  ["/", "filter"], ["↑ ↓ Enter", "move through a list or a grid, open a row or a cell"],
  ["Esc", "close"], ["p", "pause updates"], ["t", "light or dark"], ["?", "show these shortcuts"],
];

function usePlace() {
  const [at, set] = useState(place());
  useLayoutEffect(() => {
    const onChange = () => set(place());
    window.addEventListener("hashchange", onChange);
    return () => window.removeEventListener("hashchange", onChange);
  }, []);
  return at;
}

// -- light and dark ----------------------------------------------------------------------------

const dark = window.matchMedia("(prefers-color-scheme: dark)");
const root = document.documentElement;
root.dataset.theme = localStorage.getItem("theme") || "";

function turnTheme() {
  const isDark = root.dataset.theme ? root.dataset.theme === "dark" : dark.matches;
  const wanted = isDark ? "light" : "dark";
  // Store no preference if the theme matches the system's.
  root.dataset.theme = (wanted === "dark") === dark.matches ? "" : wanted;
  localStorage.setItem("theme", root.dataset.theme);
}

// -- keys --------------------------------------------------------------------------------------

const isTyping = (element) => element.closest("input, textarea, select, dialog");

function useKeys({ isPaused }, setHelp) {
  useLayoutEffect(() => {
    const onKey = (event) => {
      if (event.ctrlKey || event.metaKey || event.altKey || isTyping(event.target)) return;
      const screen = Object.keys(SCREENS).find((name) => SCREENS[name].key === event.key);
      if (screen) visit(link(screen));
      else if (event.key === "/") document.querySelector("[data-filter]")?.focus();
      else if (event.key === "ArrowDown" && !event.target.closest("main, aside"))
        document.querySelector("main tbody tr[tabindex], .matrix [tabindex='0']")?.focus();
      else if (event.key === "t") turnTheme();
      else if (event.key === "p") pause(!isPaused);
      else if (event.key === "?") setHelp((isOpen) => !isOpen);
      else return;
      event.preventDefault();
    };
    window.addEventListener("keydown", onKey);
    return () => window.removeEventListener("keydown", onKey);
  }, [isPaused]);
}

// -- the frame ---------------------------------------------------------------------------------

/** Returns the class and the word of the connection's state. */
function connectionState(live, session) {
  if (session.problem) return ["lost", "Offline"];
  if (needsKey()) return ["signed-out", "Signed out"];
  if (live.isPaused) return ["paused", "Paused"];
  if (live.problem) return ["lost", "Interrupted"];
  return live.counts || live.isLimited ? ["live", "Live"] : ["connecting", "…"];
}

function State({ live, session }) {
  const [state, word] = connectionState(live, session);
  return html`<button class=${`state ${state}`} aria-pressed=${live.isPaused}
    title=${live.isPaused ? "Resume updates (p)" : "Pause updates (p)"}
    onClick=${() => pause(!live.isPaused)}>${word}</button>`;
}

/** Says what keeps the page from being up to date, if anything does. */
function Banner({ live, session, cluster }) {
  const hasNoLeader = live.counts ? live.counts.leader === null : cluster?.has_quorum === false;
  const isLeaderless = useLasting(hasNoLeader);
  if (session.problem) return html`<${Offline} problem=${session.problem} cluster=${cluster} />`;
  if (needsKey()) return null;
  if (live.problem && !live.isPaused) {
    return html`<${Interrupted} problem=${live.problem} ownCell=${session.access?.ownCell} />`;
  }
  return isLeaderless && html`<p class="trouble" role="alert">
    No leader is known: nothing can be changed now, and the data shown may be out of date.</p>`;
}

/** Whether a condition has lasted 1.5 seconds. This hides a normal failover, which takes under a second. */
function useLasting(isSo) {
  const [lasts, set] = useState(false);
  useEffect(() => {
    if (!isSo) return undefined;
    const timer = setTimeout(() => set(true), 1500);
    return () => {
      clearTimeout(timer);
      set(false);
    };
  }, [isSo]);
  return lasts;
}

function Page() {
  const { screen, fields } = usePlace();
  const live = useLive();
  const [isHelp, setHelp] = useState(false);
  const session = useSession();
  const isSignedOut = needsKey();
  const cluster = usePoll("/v1/cluster", 5000).data;
  const hasApps = usePoll("/v1/apps?limit=1", 30_000).data?.items.length > 0;
  useEffect(() => {
    if (!hasCells() || chosenCell()) return;
    // Without a choice, the nodes would be those of this node's cell, and the jobs those of home.
    const named = storedKey().split("@")[1];
    const { ownCell } = session.access;
    if (named || ownCell !== "home") chooseCell(named || ownCell);
  }, [hasCells()]);
  useKeys(live, setHelp);
  const known = SCREENS[screen] || SCREENS.now;
  useEffect(() => {
    document.title = `${known.title} · Quorate`;
  }, [known]);
  return html`
    <nav aria-label="Screens">
      <a class="brand" href="#now"><img src="/dashboard/icon.svg" width="20" height="20" alt="" />Quorate</a>
      ${Object.entries(SCREENS).map(([name, { title, key, count, isBad }]) => {
        if (name === "apps" && !hasApps && screen !== name) return null;
        const number = live.counts && count && !isSignedOut ? count(live.counts) : 0;
        return html`<a href=${link(name)} key=${name} title=${`${title} (${key})`}
          aria-current=${SCREENS[name] === known ? "page" : undefined}>${title}
          ${number > 0 && html`<span class=${isBad ? "number bad" : "number"}>${brief(number)}</span>`}</a>`;
      })}
      <div class="foot">
        ${hasCells() && html`<${CellChoice} />`}
        <${SignedIn} />
        <${State} live=${live} session=${session} />
        <button class="quiet wide" onClick=${turnTheme} title="Light or dark (t)">Theme</button>
        <button class="quiet wide" onClick=${() => setHelp(!isHelp)} title="Keyboard shortcuts (?)">Shortcuts</button>
      </div>
    </nav>
    <main>
      <${Banner} live=${live} session=${session} cluster=${cluster} />
      <h1 class="hidden">${known.title}</h1>
      ${isSignedOut ? html`<${SignedOut} />` : html`${known.hasUndo && html`<${Undo} />`}
        <${known.view} fields=${fields} live=${live} cluster=${cluster} />`}
    </main>
    ${fields.job && !isSignedOut
      && html`<${Job} key=${fields.job} id=${fields.job} close=${() => go({ job: "" })} />`}
    <${Overlays} />
    ${isHelp && html`<${Drawer} title="Keyboard shortcuts" close=${() => setHelp(false)}><h2>Keyboard shortcuts</h2>
      <dl>${KEYS.map(([keys, what]) => html`<dt><kbd>${keys}</kbd></dt><dd>${what}</dd>`)}</dl>
      <p class="soft block">The dashboard uses only the <a href="/docs">public API</a>.</p><//>`}`;
}

beginSession();
render(html`<${Page} />`, document.getElementById("page"));
beginUpdates();
