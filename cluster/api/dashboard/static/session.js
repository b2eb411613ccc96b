// Who is signed in, what the key may do, and whether the node answers. A change of the key or the
// cell loads the page again, so nothing of the previous one remains.
import { change, readAccess, storedKey, strayCharacter } from "./api.js";
import { isSameJson } from "./json.js";
import { store } from "./store.js";

const CHECK_MS = 5000;

const session = {
  access: null, // from /v1/access
  problem: null, // why the last check of the node failed
};
const { update, useStore } = store(session);
export const useSession = useStore;

/** Whether the key may call a route of routes.js. */
export const may = (target) =>
  !target.needsKey || Boolean(session.access?.routes?.includes(target.name));

const mayRead = (access) => access.routes?.includes("GET /v1/queues");

/** Whether the cluster requires a key, and this tab has no valid one. */
export const needsKey = () => Boolean(session.access) && !mayRead(session.access);

export const hidesPayloads = () => session.access?.payloads === false;

/** Whether the key covers only some queues. This includes the key of a tenant. */
export const isScoped = () => Boolean(session.access?.tenant || session.access?.queues?.length);

export const hasCells = () =>
  Boolean(session.access?.ownCell && session.access.key_id) && !isScoped();

let isChecking = false;

export async function checkSession() {
  if (isChecking) return;
  isChecking = true;
  try {
    const access = await readAccess(storedKey());
    if (session.problem || !isSameJson(access, session.access)) update({ access, problem: null });
  } catch (problem) {
    update({ problem });
  }
  isChecking = false;
}

/** Saves the current screen, so that the user returns to it after signing on at the issuer. */
export const savePlace = () => sessionStorage.setItem("place", window.location.hash);

function storeKey(key) {
  sessionStorage.clear();
  sessionStorage.setItem("key", key);
}

export function beginSession() {
  // After single sign-on, the URL contains the key. Store it and remove it from the URL.
  if (window.location.hash.startsWith("#key=")) {
    const place = sessionStorage.getItem("place") || "";
    storeKey(window.location.hash.slice("#key=".length));
    window.history.replaceState(null, "", `/${place}`);
  }
  const checkIfVisible = () => document.hidden || checkSession();
  document.addEventListener("keyless", checkSession);
  document.addEventListener("visibilitychange", checkIfVisible);
  setInterval(checkIfVisible, CHECK_MS);
  checkSession();
}

/** Stores the key if the node accepts it, and otherwise returns the reason. */
export async function signIn(key) {
  const stray = strayCharacter(key);
  if (stray) return `This has the character ${stray}, which no key has. Copy the key again.`;
  if (!mayRead(await readAccess(key))) return "This key is unknown, revoked or expired.";
  storeKey(key);
  window.location.reload();
  return "";
}

/** Forgets the key, even if the cluster cannot be reached to revoke a key from single sign-on. */
export async function signOut() {
  const revoked = session.access?.is_session && change("POST", "/v1/access/logout");
  sessionStorage.clear();
  await Promise.allSettled([revoked]);
  window.history.replaceState(null, "", "/");
  window.location.reload();
}

export function chooseCell(name) {
  sessionStorage.setItem("cell", name);
  sessionStorage.setItem("key", storedKey().split("@")[0]);
  window.location.reload();
}
