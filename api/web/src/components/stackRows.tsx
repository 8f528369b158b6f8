/** What a table needs to show a stack as one row. */

import { Link } from "react-router-dom";
import type { Instance } from "../api/types";
import * as format from "../format";
import { stackKeyOf, stackLink, stackState } from "../stacks";
import { Badge } from "./basics";

interface Row {
  name: string;
  project: string;
  stack?: string;
}

/** The `nest` of a `Table` of instances. */
export const BY_STACK = { key: stackKeyOf, name: (rows: Row[]) => `stack ${rows[0].stack}` };

/** The text of a column of names, by which a stack is sorted and found under its own name. */
export const nameInStack = (row: Row) => (row.stack ? `${row.stack} ${row.name}` : row.name);

export function StackName({ rows }: { rows: Row[] }) {
  return (
    <>
      <Link to={stackLink(rows[0])}>{rows[0].stack}</Link>
      <small className="subtitle stack-size">Stack of {format.count(rows.length, "service")}</small>
    </>
  );
}

export function StackStatus({ rows, healthOf }: { rows: Instance[]; healthOf?: (row: Instance) => string }) {
  const { status, text } = stackState(rows, healthOf);
  return (
    <>
      <Badge>{status}</Badge>
      {!["Running", "Stopped"].includes(status) && <small className="subtitle">{text}</small>}
    </>
  );
}
