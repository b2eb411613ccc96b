// Signing in and out, and what the page says when it cannot reach the cluster.
import { useEffect } from "./hooks.js";
import { Action, Dialog, openDialog } from "./actions.js";
import { chosenCell, storedKey } from "./api.js";
import { FieldError, Fields, useForm } from "./fields.js";
import { html } from "./html.js";
import { savePlace, signIn, signOut, useSession } from "./session.js";

const KEY_ENDED = "The key of this tab is not valid. It may have been revoked, or have expired.";

function KeyForm() {
  const signOn = useSession().access.sign_on;
  const form = useForm({
    key: { title: "Key", kind: "secret", isRequired: true, attributes: { placeholder: "qrt_…" } },
  });
  const act = async () => {
    const reason = await signIn(form.values.key);
    if (reason) throw new FieldError("/key", reason);
  };
  const issuerLink = (name, position) => html`${position > 0 && ", "}<a onClick=${savePlace}
    href=${`/v1/access/login?sign_on=${encodeURIComponent(name)}`}>${name}</a>`;
  return html`<${Dialog} title="This cluster requires an API key" verb="Use this key" act=${act}>
    ${storedKey() && html`<p class="trouble">${KEY_ENDED}</p>`}
    ${signOn.length > 0 && html`<p>Sign on: ${signOn.map(issuerLink)}</p>`}
    <p>The key is stored in this browser tab until you sign out or close the tab.</p>
    <${Fields} form=${form} /><//>`;
}

/** Takes the place of every screen while this tab has no valid key. */
export function SignedOut() {
  useEffect(() => openDialog(KeyForm), []);
  return html`<p class="trouble" role="alert">
    ${storedKey() ? KEY_ENDED : "This cluster requires an API key."}${" "}
    <${Action} opens=${KeyForm}>Enter a key<//></p>`;
}

export function SignedIn() {
  const { access } = useSession();
  if (!storedKey()) return null;
  const scope = access?.queues?.length > 0 && `queues ${access.queues.join(", ")}`;
  const facts = [access?.role, access?.tenant ? `tenant ${access.tenant}` : scope];
  return html`<p class="signed-in" aria-label="Signed in as">
      <b>${access?.name}</b> <span class="soft">${facts.filter(Boolean).join(" · ")}</span></p>
    <${Action} class="quiet" act=${signOut}>Sign out<//>`;
}

/** Offers links to the other nodes when the node that served the page is unreachable. */
export function Offline({ problem, cluster }) {
  const others = cluster?.members.filter((each) => each.http && each.id !== cluster.node_id) ?? [];
  const nodeLink = (member, position) => html`${position > 0 && " or "}<a
    href=${`${member.http}/${window.location.hash}`}>${member.id}</a>`;
  return html`<p class="trouble lost" role="alert">
    ${problem.status ? `This node reports: ${problem.message}.` : "This node does not answer."}
    ${" "}The data shown may be out of date.
    ${others.length > 0 && html` Continue on ${others.map(nodeLink)}.`}</p>`;
}

/** Says why there are no live counts although the node answers. */
export function Interrupted({ problem, ownCell }) {
  const cell = chosenCell();
  const what = cell && cell !== ownCell
    ? `The cell ${cell} is not available. Choose another cell, or wait`
    : "Live updates are interrupted";
  return html`<p class="trouble lost" role="alert">
    ${what}${problem.status ? `: ${problem.message}` : "."}</p>`;
}
