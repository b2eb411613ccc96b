// State that belongs to the whole page, and not to one component.
import { useLayoutEffect, useState } from "./hooks.js";

/** Returns `update(changes)`, which changes `state`, and a hook that returns `state` and renders
 * its component again after each update. */
export function store(state) {
  const listeners = new Set();
  function update(changes = {}) {
    Object.assign(state, changes);
    for (const listener of listeners) listener();
  }
  function useStore() {
    const [, setRevision] = useState(0);
    useLayoutEffect(() => {
      const listener = () => setRevision((revision) => revision + 1);
      listeners.add(listener);
      return () => listeners.delete(listener);
    }, []);
    return state;
  }
  return { update, useStore };
}
