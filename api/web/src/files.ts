/** Paths in the file browser. They are absolute, and have no trailing slash. */

/** Resolve what a user has typed. */
export function normalize(text: string): string {
  const parts: string[] = [];
  for (const part of text.split("/")) {
    if (part === "..") parts.pop();
    else if (part && part !== ".") parts.push(part);
  }
  return `/${parts.join("/")}`;
}

export const join = (directory: string, name: string) => `${directory === "/" ? "" : directory}/${name}`;

/** Return the directories from below the root down to `directory`. */
export function trail(directory: string): { name: string; path: string }[] {
  const names = directory.split("/").filter(Boolean);
  return names.map((name, index) => ({ name, path: `/${names.slice(0, index + 1).join("/")}` }));
}
