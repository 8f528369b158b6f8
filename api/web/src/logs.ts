/** Turn pieces of output into lines, and search them. */

export interface Line {
  /** Grows from each line to the next. */
  id: number;
  /** The name of the instance that wrote the line. */
  source: string;
  text: string;
  /** The output that the line has so far, while its end is still to come. */
  unfinished?: string;
}

/** Older lines are dropped, so that a page can stay open for days. */
export const MAX_LINES = 100_000;
/** Escape sequences, such as those for colours and window titles, and other control characters. */
const CONTROLS = /\x1b\[[0-9;?]*[ -/]*[@-~]?|\x1b\][^\x07\x1b]*(\x07|\x1b\\)?|\x1b[()]?.?|[\x00-\x08\x0b-\x1f]/g;

/** Return the lines with a further piece of an instance's output, which can begin and end within a line. */
export function withOutput(lines: Line[], source: string, output: string): Line[] {
  if (!output) return lines;
  const result = [...lines];
  const last = lines.findLastIndex((line) => line.source === source);
  const begun = lines[last]?.unfinished;
  const parts = ((begun ?? "") + output).split("\n");
  parts.forEach((part, index) => {
    const isLast = index === parts.length - 1;
    const line = { source, text: part.replace(CONTROLS, ""), unfinished: isLast ? part : undefined };
    if (index === 0 && begun) result[last] = { ...line, id: lines[last].id };
    else if (part || !isLast) result.push({ ...line, id: (result.at(-1)?.id ?? 0) + 1 });
  });
  return result.slice(-MAX_LINES);
}

/** Return a pattern that finds `search` in any case. With `split`, it puts the matches at the odd positions. */
export const patternFor = (search: string) => new RegExp(`(${search.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&")})`, "i");
