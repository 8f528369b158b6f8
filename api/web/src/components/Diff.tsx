import { structuredPatch } from "diff";
import { stringify } from "yaml";

export function toYaml(value: unknown): string {
  return value === null || value === undefined ? "" : stringify(value, { sortMapEntries: true, lineWidth: 0 });
}

/** The difference between two values, as lines of YAML. */
export function Diff({ before, after }: { before: unknown; after: unknown }) {
  const { hunks } = structuredPatch("", "", toYaml(before), toYaml(after), "", "", { context: 2 });
  return (
    <pre className="diff">
      {hunks.flatMap((hunk, number) =>
        [...(number ? [" …"] : []), ...hunk.lines].map((line, index) => {
          const Line = line[0] === "+" ? "ins" : line[0] === "-" ? "del" : "span";
          return <Line key={`${number}.${index}`}>{`${line[0]} ${line.slice(1)}`}</Line>;
        }),
      )}
    </pre>
  );
}
