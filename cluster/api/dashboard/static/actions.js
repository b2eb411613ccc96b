// Runs everything that changes something. Screens have three parts for this: the button `Action`,
// the `Dialog` that such a button opens, and the `Form`. Each takes a target `to` from routes.js,
// and is disabled if the key may not call it.
//
// A screen describes the work as `act(run)`. It sends with `run.send(body, options)`, tells its
// progress with `run.report(text)`, and may return `done(…)` or `review(…)`. Without `act`, an
// empty request is sent. While `act` runs, the part is busy. Afterwards it shows the outcome or
// the error, and the page reads its data again.
import { createContext } from "./preact.js";
import { useContext, useLayoutEffect, useRef, useState } from "./hooks.js";
import { ALL_CELLS, change, isTransient } from "./api.js";
import { FieldError, FieldRefusal, checkFields, refuseField } from "./fields.js";
import { html } from "./html.js";
import { writeJson } from "./json.js";
import { hasCells, may, useSession } from "./session.js";
import { store } from "./store.js";

const RETRY_FOR_MS = 12_000;
const NOTICE_MS = 8000;
const ANSWER_LOST = "The cluster has processed this request, but its response was lost. " +
  "Nothing was done twice. Check the result on this page.";
const UNKNOWN = "It is not known whether the change was made. " +
  "Trying again does not make it twice.";
const PERHAPS_APPLIED = "A response was lost, so this action may already have made the change. " +
  "The cluster now says:";

class Outcome {
  constructor(content, needsReview) {
    this.content = content;
    this.needsReview = needsReview;
  }
}

/** The outcome of an action, in place of the text that its route has. */
export const done = (content) => new Outcome(content, false);

/** An outcome that the user must read. It stays, in its dialog if there is one, until closed. */
export const review = (content) => new Outcome(content, true);

// -- notices and open dialogs ------------------------------------------------------------------

const overlays = { notices: [], dialogs: [] };
const { update, useStore } = store(overlays);
let lastOverlayId = 0;

/** Adds a notice or a dialog, and returns a function that removes it. */
function addOverlay(list, fields) {
  lastOverlayId += 1;
  const id = lastOverlayId;
  const close = () => update({ [list]: overlays[list].filter((each) => each.id !== id) });
  update({ [list]: [...overlays[list], { ...fields, id, close }] });
  return close;
}

function notifyOutcome({ content, needsReview }) {
  if (!content) return;
  const close = addOverlay("notices", { content, stays: needsReview });
  if (!needsReview) setTimeout(close, NOTICE_MS);
}

const notifyError = (error) =>
  addOverlay("notices", { content: error.message, stays: true, isError: true });

function refusalText(access) {
  if (!access) return "The node has not yet said what this key may do.";
  return `This key (role ${access.role ?? "none"}) may not do this.`;
}

/** Shows `View`, which renders a `Dialog`, with the properties `given` and `to`. The dialog belongs
 * to the page, so it stays as it is when the row that opened it changes or disappears. Returns a
 * function that closes it. */
export function openDialog(View, to = undefined, given = {}) {
  if (to && !may(to)) return notifyError(new Error("This key may not do this."));
  return addOverlay("dialogs", { View, to, given });
}

const OpenDialog = createContext(null);

function Notice({ content, stays, isError, close }) {
  return html`<div class=${isError ? "notice trouble" : "notice"}
      role=${isError ? "alert" : "status"}>
    <span>${content}</span>
    ${stays && html`<button class="quiet" onClick=${close}>Dismiss</button>`}</div>`;
}

/** The place of all dialogs and notices. */
export function Overlays() {
  const { notices, dialogs } = useStore();
  return html`${dialogs.map((dialog) => html`<${OpenDialog.Provider} key=${dialog.id}
      value=${dialog}><${dialog.View} ...${dialog.given} to=${dialog.to} /><//>`)}
    <div class="notices" aria-live="polite">
      ${notices.map((notice) => html`<${Notice} key=${notice.id} ...${notice} />`)}</div>`;
}

// -- running -----------------------------------------------------------------------------------

const randomKey = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** Whether a request that failed in this way may have been applied. 503 promises that it was not. */
const isUncertain = (error) => error.status === 0 || (error.status >= 500 && error.status !== 503);

/** Whether the repeat of a successful request may get this refusal. Routes that only set a state
 * keep no response for the idempotency key, and say that the state is set already. */
const mayFollowSuccess = (error) => [404, 409, 412].includes(error.status)
  && !["already_applied", "unconfirmed"].includes(error.code);

/** Sends a request, and repeats it for a while if the node or the leader is away. `unsettled` keeps
 * the idempotency key of each request until the cluster has given a definite response. So a request
 * takes effect once, even if the user starts the action again. */
async function sendOnce({ method, path, body, headers, cell }, unsettled, report) {
  const request = writeJson([method, path, body, headers]);
  const attempt = unsettled.get(request) ?? { key: randomKey(), mayBeApplied: false };
  const allHeaders = { ...headers, "Idempotency-Key": attempt.key };
  const givesUpAt = Date.now() + RETRY_FOR_MS;
  unsettled.set(request, attempt);
  for (let tries = 1; ; tries += 1) {
    try {
      const response = await change(method, path, body, allHeaders, cell);
      unsettled.delete(request);
      return response;
    } catch (error) {
      attempt.mayBeApplied ||= isUncertain(error);
      if (!isTransient(error) && !isUncertain(error)) {
        unsettled.delete(request);
        if (!attempt.mayBeApplied || !mayFollowSuccess(error)) throw error;
        throw new Error(`${PERHAPS_APPLIED} ${error.message}`, { cause: error });
      }
      const reason = error.message.replace(/\.$/, "");
      if (!isTransient(error) || Date.now() > givesUpAt) {
        throw attempt.mayBeApplied ? new Error(`${reason}. ${UNKNOWN}`, { cause: error }) : error;
      }
      report(`${reason}. Trying again…`);
      await new Promise((resolve) => setTimeout(resolve, 400 * tries));
    }
  }
}

/** Returns `send(body, options)` for a target. The options are a `query` string, `headers`, and
 * `creates`: the pointer of the field that names a new thing, which must not exist yet. */
function senderTo(to, unsettled, report) {
  return async (body = undefined, { query = "", headers = {}, creates = "" } = {}) => {
    const request = {
      method: to.method,
      path: query ? `${to.path}?${query}` : to.path,
      body: body ?? (to.method === "DELETE" ? undefined : {}),
      headers: creates ? { ...headers, "If-None-Match": "*" } : headers,
      cell: to.coversAllCells && hasCells() ? ALL_CELLS : "",
    };
    try {
      return await sendOnce(request, unsettled, report);
    } catch (error) {
      if (!creates || error.code !== "version_mismatch") throw error;
      throw new FieldError(creates, "This already exists. Choose another name, or edit that one.");
    }
  };
}

const sendEmpty = (run) => run.send();

/** Returns `start(onOutcome, onError)`, the `progress` text while the action runs, and the
 * attributes of its button. */
function useRun(to, act = sendEmpty) {
  const { access } = useSession();
  const [progress, setProgress] = useState(null);
  const own = useRef({ isBusy: false, unsettled: new Map() }).current;
  const perform = async () => {
    try {
      const send = to && senderTo(to, own.unsettled, setProgress);
      const result = await act({ send, report: setProgress });
      own.unsettled.clear();
      return result instanceof Outcome ? result : done(to?.outcome);
    } catch (error) {
      if (error.code === "already_applied") return review(ANSWER_LOST);
      throw error;
    }
  };
  const start = async (onOutcome, onError) => {
    if (own.isBusy) return;
    own.isBusy = true;
    setProgress("");
    update({ notices: [] });
    await perform().then(onOutcome, onError);
    own.isBusy = false;
    setProgress(null);
    if (to) document.dispatchEvent(new Event("changed"));
  };
  const isBusy = progress !== null;
  const attributes = {
    "data-route": to?.name,
    "aria-busy": isBusy,
    onKeyDown: (event) => event.repeat && event.key === "Enter" && event.preventDefault(),
    ...(isBusy && { disabled: true }),
    ...(to && !may(to) && { disabled: true, title: refusalText(access) }),
  };
  return { start, progress, attributes };
}

/** Wraps a click handler, so that the second click of a double click does nothing. A fast cluster
 * has answered the first click by then, and another button may have taken the place. */
const onFirstClick = (handle = undefined) => (event) =>
  event.detail > 1 ? event.preventDefault() : handle?.();

// -- the parts ---------------------------------------------------------------------------------

/** A button that runs `act`, or that `opens` a dialog with the properties `given`. */
export function Action({ to, act, opens, given, children, ...more }) {
  const { start, progress, attributes } = useRun(to, act);
  const click = () => (opens ? openDialog(opens, to, given) : start(notifyOutcome, notifyError));
  return html`<button ...${more} ...${attributes} aria-haspopup=${opens && "dialog"}
      onClick=${onFirstClick(click)}>${children}</button>
    ${progress && html` <span class="soft progress-note" role="status">${progress}</span>`}`;
}

/** A form with fields from fields.js, and a button with the text `verb`. It shows the outcome
 * itself, unless `onOutcome` takes it. `back` adds a button that leaves the form.
 * After a success, the same values are sent again only if the user asks for that. */
export function Form({ to, act, verb, isBad, isReady = true, back, onOutcome, children }) {
  const { start, progress, attributes } = useRun(to, act);
  const [{ outcome, error, refusal }, setResult] = useState({});
  const form = useRef(null);
  useLayoutEffect(() => {
    if (error) form.current.querySelector("footer").scrollIntoView({ block: "nearest" });
  }, [error]);
  // The user may have left the form while its action ran.
  const succeed = (result) => {
    if (!form.current) notifyOutcome(result);
    else if (onOutcome) onOutcome(result);
    else setResult({ outcome: result.content });
  };
  const fail = (problem) => {
    if (!form.current) return notifyError(problem);
    const atField = refuseField(form.current, problem);
    return setResult(atField ? { refusal: atField } : { error: problem });
  };
  const submit = (event) => {
    event.preventDefault();
    setResult({});
    if (checkFields(form.current)) start(succeed, fail);
  };
  const place = error?.pointer?.slice(1);
  return html`<form ref=${form} noValidate onSubmit=${submit} onInput=${() => setResult({})}>
    <${FieldRefusal.Provider} value=${refusal}>${children}<//>
    ${error && html`<p class="trouble" role="alert">
      ${place && html`<b>${place}: </b>`}${error.message}</p>`}
    <footer>
      <span role="status">${progress === null ? outcome : progress || "Working…"}</span>
      ${back && html`<button onClick=${onFirstClick(back)}>Back</button>`}
      ${outcome && html`<button type="button" onClick=${onFirstClick(() => setResult({}))}>
        Once more</button>`}
      <button type="submit" class=${isBad ? "bad" : "main"}
        disabled=${!isReady || Boolean(outcome)} ...${attributes} onClick=${onFirstClick()}>${verb}</button>
    </footer></form>`;
}

/** A `Form` in a modal dialog. Its target is that of the `Action` that opened it, unless it has its
 * own `to`. It closes when its action has succeeded, or when the user presses Back or Escape. */
export function Dialog({ title, isWide, onClose, children, ...form }) {
  const opened = useContext(OpenDialog);
  const dialog = useRef(null);
  const [reviewed, setReviewed] = useState(null);
  useLayoutEffect(() => dialog.current.showModal(), []);
  useLayoutEffect(() => {
    if (reviewed) dialog.current.querySelector("footer button").focus();
  }, [reviewed]);
  const close = () => {
    dialog.current?.close(); // This returns the focus to the button that opened the dialog.
    opened.close();
    onClose?.();
  };
  const finish = (outcome) => {
    if (outcome.needsReview) return setReviewed(outcome.content);
    notifyOutcome(outcome);
    return close();
  };
  return html`<dialog ref=${dialog} class=${isWide ? "large" : ""} onClose=${close}>
    <h2>${title}</h2>
    ${reviewed
      ? html`<div role="status">${reviewed}</div>
        <footer><button class="main" onClick=${onFirstClick(close)}>Close</button></footer>`
      : html`<${Form} to=${opened.to} ...${form} back=${close} onOutcome=${finish}>${children}<//>`}
  </dialog>`;
}
