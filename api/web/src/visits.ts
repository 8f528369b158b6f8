/** Count page visits, so that a page can tell whether the user has navigated away and come back. */

let place = "";
let count = 0;

/** Return the number of the visit to the current address. A search or a filter does not begin a new one. */
export function visitAt({ pathname, search }: { pathname: string; search: string }): number {
  const current = `${pathname} ${new URLSearchParams(search).get("project") || "default"}`;
  if (current !== place) count++;
  place = current;
  return count;
}
