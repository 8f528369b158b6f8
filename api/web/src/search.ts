/** Choose and order the results of the search over everything. */

export interface Hit {
  kind: string;
  name: string;
  /** Shown below the name, and searched too. */
  detail?: string;
  to: string;
}

/** Return the hits that have all words. Whole names come first, then beginnings, then parts, then the others. */
export function find(all: Hit[], search: string): Hit[] {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const rankOf = (hit: Hit) => {
    const name = hit.name.toLowerCase();
    if (name === words.join(" ") || words.includes(name)) return 0;
    return words.some((word) => name.startsWith(word)) ? 1 : words.some((word) => name.includes(word)) ? 2 : 3;
  };
  return all
    .filter((hit) => words.every((word) => `${hit.kind} ${hit.name} ${hit.detail ?? ""}`.toLowerCase().includes(word)))
    .map((hit) => ({ hit, rank: rankOf(hit) }))
    .sort((a, b) => a.rank - b.rank)
    .map(({ hit }) => hit);
}
