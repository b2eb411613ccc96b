// The page's frame: navigation, connection status, the API key form and keyboard shortcuts.
import { useEffect, useLayoutEffect, useState } from "./hooks.js";
import { render } from "./preact.js";
import { chooseCell, chosenCell, readLocal, useKey } from "./api.js";
import { brief } from "./format.js";
import { html } from "./html.js";
import { begin, pause, useLive, usePoll } from "./live.js";
import { Dialog, Drawer, go, link, place, visit } from "./parts.js";
import { Alerts } from "./alerts.js";
import { Apps, useApps } from "./apps.js";
import { CellChoice } from "./cells.js";
import { Cluster } from "./cluster.js";
import { Failures } from "./failures.js";
import { Job } from "./job.js";
import { Jobs } from "./jobs.js";
import { Now } from "./now.js";
import { Questions } from "./questions.js";
import { Queues } from "./queues.js";
import { Report } from "./report.js";
import { Schedules } from "./schedules.js";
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

function State({ live }) {
  const [word, title] = live.isPaused
    ? ["Paused", "Resume updates (p)"]
    : { live: ["Live", "Pause updates (p)"], limited: ["Live", "Pause updates (p)"], lost: ["Offline", "This node does not answer"] }[live.state] || ["…", ""];
  return html`<button class=${`state ${live.isPaused ? "paused" : live.state}`} title=${title}
    aria-pressed=${live.isPaused} onClick=${() => pause(!live.isPaused)}>${word}</button>`;
}

/** Offers links to the other nodes when the node that served the page is unreachable. */
function Lost({ members }) {
  const others = members.filter((member) => member.http && !member.isOwn);
  return html`<p class="trouble lost" role="alert">This node does not answer.
    ${others.length > 0 && html` Continue on ${others.map((member, at) => html`${at > 0 && " or "}<a
      href=${`${member.http}/${window.location.hash}`}>${member.id}</a>`)}.`}</p>`;
}

/** Saves the current screen, so that the user returns to it after signing on at the issuer. */
const leave = () => sessionStorage.setItem("place", window.location.hash);

/** Asks for an API key if the cluster requires one and this tab has no valid key. */
function KeyForm({ close, onDone }) {
  const [key, set] = useState("");
  const [signOn, setSignOn] = useState([]);
  useEffect(() => {
    readLocal("/v1/access?consistency=stale").then((access) => setSignOn(access.sign_on), () => {});
  }, []);
  const act = async () => {
    useKey(key);
    await readLocal("/v1/queues?limit=1"); // Tests the key. Every key may read this route.
    onDone();
  };
  return html`<${Dialog} title="This cluster requires an API key" verb="Use this key" act=${act} close=${close} isReady=${Boolean(key.trim())}>
    ${signOn.length > 0 && html`<p>Sign on: ${signOn.map((name, at) => html`${at > 0 && ", "}<a
      href=${`/v1/access/login?sign_on=${encodeURIComponent(name)}`} onClick=${leave}>${name}</a>`)}</p>`}
    <p>The key is stored in this browser tab until you close the tab.</p>
    <label>Key <input name="key" type="password" autocomplete="off" placeholder="qrt_…" value=${key}
      onInput=${(event) => set(event.target.value)} /></label><//>`;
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
  const [keyless, setKeyless] = useState(""); // "ask" shows the form, and "told" a banner after it was closed.
  const [members, setMembers] = useState([]);
  const cluster = usePoll("/v1/cluster", 5000).data;
  const access = usePoll("/v1/access", 60_000).data;
  live.isReadOnly = access?.role === "viewer";
  live.mayOperate = Boolean(access) && !["viewer", "submitter", "worker"].includes(access.role);
  const hasApps = useApps(30_000, "stale", 1).length > 0;
  live.hasCells = Boolean(access?.ownCell && access.key_id && !access.tenant && !access.queues.length);
  useEffect(() => {
    // Without a choice, the nodes would be those of this node's cell, and the jobs those of home.
    const named = sessionStorage.getItem("key")?.split("@")[1];
    if (live.hasCells && !chosenCell() && (named || access.ownCell !== "home")) chooseCell(named || access.ownCell);
  }, [live.hasCells]);
  const isLeaderless = useLasting(live.counts ? live.counts.leader === null : cluster?.has_quorum === false);
  useKeys(live, setHelp);
  useEffect(() => document.addEventListener("keyless", () => setKeyless((before) => before || "ask")), []);
  useEffect(() => {
    if (cluster) setMembers(cluster.members.map((m) => ({ ...m, isOwn: m.id === cluster.node_id })));
  }, [cluster]);
  const known = SCREENS[screen] || SCREENS.now;
  useEffect(() => {
    document.title = `${known.title} · Quorate`;
  }, [known]);
  return html`
    <nav aria-label="Screens">
      <a class="brand" href="#now"><img src="/dashboard/icon.svg" width="20" height="20" alt="" />Quorate</a>
      ${Object.entries(SCREENS).map(([name, { title, key, count, isBad }]) => {
        if (name === "apps" && !hasApps && screen !== name) return null;
        const number = live.counts && count ? count(live.counts) : 0;
        return html`<a href=${link(name)} key=${name} title=${`${title} (${key})`}
          aria-current=${SCREENS[name] === known ? "page" : undefined}>${title}
          ${number > 0 && html`<span class=${isBad ? "number bad" : "number"}>${brief(number)}</span>`}</a>`;
      })}
      <div class="foot">
        ${live.hasCells && html`<${CellChoice} />`}
        <${State} live=${live} />
        <button class="quiet" onClick=${turnTheme} title="Light or dark (t)">Theme</button>
        <button class="quiet" onClick=${() => setHelp(!isHelp)} title="Keyboard shortcuts (?)">Shortcuts</button>
      </div>
    </nav>
    <main>
      ${live.state === "lost" && !live.isPaused && html`<${Lost} members=${members} />`}
      ${isLeaderless && live.state !== "lost" && html`<p class="trouble" role="alert">
        No leader is known: nothing can be changed now, and the data shown may be out of date.</p>`}
      ${keyless === "told" && html`<p class="trouble" role="alert">This cluster requires an API key.
        <button onClick=${() => setKeyless("ask")}>Enter a key</button></p>`}
      <h1 class="hidden">${known.title}</h1>
      ${known.hasUndo && html`<${Undo} />`}
      <${known.view} fields=${fields} live=${live} cluster=${cluster} />
    </main>
    ${fields.job && html`<${Job} key=${fields.job} id=${fields.job} close=${() => go({ job: "" })} />`}
    ${keyless === "ask" && html`<${KeyForm} onDone=${() => setKeyless("")}
      close=${() => setKeyless((before) => before && "told")} />`}
    ${isHelp && html`<${Drawer} title="Keyboard shortcuts" close=${() => setHelp(false)}><h2>Keyboard shortcuts</h2>
      <dl>${KEYS.map(([keys, what]) => html`<dt><kbd>${keys}</kbd></dt><dd>${what}</dd>`)}</dl>
      <p class="soft block">The dashboard uses only the <a href="/docs">public API</a>.</p><//>`}`;
}

// After single sign-on, the URL contains the key. Store it and remove it from the URL.
if (window.location.hash.startsWith("#key=")) {
  useKey(window.location.hash.slice(5));
  window.history.replaceState(null, "", `/${sessionStorage.getItem("place") || ""}`);
  sessionStorage.removeItem("place");
}
render(html`<${Page} />`, document.getElementById("page"));
begin();
