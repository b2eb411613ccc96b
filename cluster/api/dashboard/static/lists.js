// Lists that the server searches and cuts into pages. The address has the search and the page.
import { useLayoutEffect } from "./hooks.js";
import { query } from "./api.js";
import { QuickSearch } from "./controls.js";
import { html } from "./html.js";
import { usePoll } from "./live.js";
import { Given, go, place } from "./parts.js";

/** Returns to the first page if a later one has lost all its rows, because the list is not empty then. */
export function useFirstPageIfEmptied({ data, isOld }, cursorField = "from") {
  const isEmptied = Boolean(place().fields[cursorField]) && !isOld && data?.items.length === 0 && !data.next_cursor;
  useLayoutEffect(() => {
    if (isEmptied) go({ [cursorField]: "" }, false);
  }, [isEmptied]);
}

/** Polls one page of a list of `noun`s. A list that `isSecondary` on its screen has its own fields in the address. */
export function useList(noun, path, { filters = {}, limit = 100, everyMs = 2000, level = "stale", isSecondary = false } = {}) {
  const cursorField = isSecondary ? `${noun}_from` : "from";
  const searchField = isSecondary ? `${noun}_search` : "search";
  const { [cursorField]: cursor, [searchField]: search = "" } = place().fields;
  const poll = usePoll(`${path}?${query({ ...filters, limit, cursor, search: search.trim() })}`, everyMs, level);
  useFirstPageIfEmptied(poll, cursorField);
  return {
    ...poll,
    noun,
    cursor,
    search,
    turn: (next) => go({ [cursorField]: next }),
    find: (text) => go({ [searchField]: text, [cursorField]: "" }, false),
  };
}

/** The key `/` focuses the first search of a screen that `hasShortcut`. */
export const ListSearch = ({ list, hasShortcut = true }) => html`<${QuickSearch} data-filter=${hasShortcut || undefined} class="list-search" maxlength="200"
  label=${`Search ${list.noun}s`} placeholder=${`Search ${list.noun}s`} text=${list.search} search=${list.find} />`;

/** Shows the rows of `useList`, and the buttons for its other pages. */
export function Paged({ list, empty, children }) {
  const { noun, cursor, search, turn, data, isOld } = list;
  return html`<${Given} poll=${list} empty=${search ? `No ${noun}s match.` : empty}>${children}<//>
    ${(cursor || data?.next_cursor) && html`<div class="pages" role="group" aria-label=${`Pages of ${noun}s`}>
      ${cursor && html`<button onClick=${() => turn("")}>First</button>`}
      ${data?.next_cursor && html`<button disabled=${isOld} onClick=${() => turn(data.next_cursor)}>More</button>`}
      <span class="soft">Other ${noun}s are on other pages.</span></div>`}`;
}
