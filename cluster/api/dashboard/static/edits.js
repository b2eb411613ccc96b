// Saves an edit without undoing what somebody else has changed since the form was opened.
import { useRef } from "./hooks.js";
import { read } from "./api.js";
import { isSameJson } from "./json.js";

/** Returns `save(run, changes)` for the thing at `path`, which the form shows as `shown`.
 *
 * It reads the thing again, and refuses once if a field of `changes` is no longer as shown. If the
 * thing has a version, the node checks that this is still the one that was read. */
export function useSave(path, shown) {
  const seen = useRef(shown);
  const sent = useRef(null); // An earlier try whose outcome may be unknown.
  return async (run, changes) => {
    if (!isSameJson(sent.current?.changes, changes)) {
      const before = seen.current;
      const current = await read(path, undefined, "leader");
      seen.current = current;
      const theirs = Object.keys(changes)
        .filter((name) => !isSameJson(before[name] ?? null, current[name] ?? null));
      if (theirs.length) {
        throw new Error(`Somebody has changed the ${theirs.join(", ")} meanwhile, so nothing ` +
          "was saved. Go back to see their change, or save again to replace it.");
      }
      sent.current = { changes, headers: current.etag ? { "If-Match": current.etag } : {} };
    }
    try {
      return await run.send(changes, { headers: sent.current.headers });
    } catch (error) {
      if (error.status >= 400 && error.status < 500) sent.current = null;
      if (error.code !== "version_mismatch") throw error;
      throw new Error("This has just changed, so nothing was saved. Save again.", { cause: error });
    }
  };
}
