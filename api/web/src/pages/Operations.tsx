import { Activity } from "lucide-react";
import { useEffect, useState } from "react";
import { Link } from "react-router-dom";
import { call, errorText, query } from "../api/client";
import { refresh, useApi, useLive } from "../api/live";
import type { Operation } from "../api/types";
import * as urls from "../api/urls";
import { Table } from "../components/Table";
import { Action, DialogAction, Overlay } from "../components/actions";
import { Ago, Badge, Empty, Load, Page } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";

export const isRunning = (operation: Operation) => operation.status_code < 200;

function progressOf(operation: Operation): string {
  const texts = Object.entries(operation.metadata ?? {}).filter(
    ([key, value]) => key.endsWith("_progress") && typeof value === "string",
  );
  return texts.map(([, value]) => value).join(", ");
}

function Progress({ operation }: { operation: Operation }) {
  const text = progressOf(operation);
  const percent = text.match(/(\d+)%/)?.[1];
  return (
    <div className="meter">
      <span className="muted">{text}</span>
      <progress aria-label={operation.description} max={100} value={percent} />
    </div>
  );
}

interface LatestProps {
  description: string;
  /** The member that runs the operation, if that identifies it instead of the project. */
  location?: string;
  /** The label of a button that cancels it. */
  cancel?: string;
}

/** The progress of the newest running operation with this description. */
export function LatestProgress({ description, location, cancel }: LatestProps) {
  const { project } = useScope();
  const operation = [...useLive((live) => live.operations).values()]
    .filter((operation) => (location ? operation.location === location : operation.project === project))
    .findLast((operation) => operation.description === description && isRunning(operation));
  if (!operation) return null;
  return (
    <>
      <Progress operation={operation} />
      {cancel && operation.may_cancel && (
        <Action label={cancel} kind="danger" run={() => call("DELETE", urls.operations.one(operation.id))} />
      )}
    </>
  );
}

export function subjectOf(operation: Operation): string {
  const urls = Object.values(operation.resources ?? {}).flat();
  const names = urls.map((url) => format.shorten(decodeURIComponent(url.split("?")[0].split("/").at(-1)!)));
  const { serverName, request } = (operation.metadata ?? {}) as { serverName?: string; request?: { name?: string } };
  return [...new Set(names)].join(", ") || (serverName ?? request?.name ?? "");
}

/** Return the operations of a project, or with null of all. `hasHistory` adds last week's long and failed ones. */
export function useKnownOperations(project: string | null, hasHistory = false) {
  const scope = project === null ? { "all-projects": "true" } : { project };
  const listed = useApi<Record<string, Operation[]>>(
    query(urls.operations.expanded, { ...scope, history: String(hasHistory) }),
  );
  const seen = [...useLive((live) => live.operations).values()].filter(
    (operation) => project === null || operation.project === project,
  );
  // The events of old operations are forgotten, after which an old list would show them as running again.
  const ended = new Set(seen.filter((operation) => !isRunning(operation)).map((operation) => operation.id));
  const isOutdated = Object.values(listed.data ?? {})
    .flat()
    .some((operation) => isRunning(operation) && ended.has(operation.id));
  useEffect(() => void (isOutdated && refresh(`${urls.operations.all}?`)), [isOutdated]);
  const all = new Map(
    [...Object.values(listed.data ?? {}).flat(), ...seen].map((operation) => [operation.id, operation]),
  );
  return { ...listed, data: listed.data === undefined ? undefined : [...all.values()] };
}

export function Operations() {
  return (
    <Page title="Operations" subtitle="What is running, and the long or failed tasks of the last week.">
      <Load from={useKnownOperations(useScope().project, true)}>
        {(operations) => <OperationTable operations={operations} />}
      </Load>
    </Page>
  );
}

export function OperationTable({ operations }: { operations: Operation[] }) {
  const { isClustered } = useScope();
  return (
    <Table
      label="operations"
      rows={operations.toSorted(
        (a, b) => Number(isRunning(b)) - Number(isRunning(a)) || b.created_at.localeCompare(a.created_at),
      )}
      id={(row) => row.id}
      empty={
        <Empty icon={Activity} title="Nothing is running">
          Launches, copies and other long tasks stay here for a week.
        </Empty>
      }
      columns={[
        {
          title: "Operation",
          render: (row) => (
            <>
              {row.description} <strong className="anywhere">{subjectOf(row)}</strong>
              {isRunning(row) && row.class === "task" ? (
                <Progress operation={row} />
              ) : (
                <small className="subtitle">{errorText(row)}</small>
              )}
            </>
          ),
        },
        { title: "Status", render: (row) => <Badge>{row.status}</Badge> },
        {
          title: "Requested by",
          text: (row) => row.requestor?.name ?? format.shorten(row.requestor?.username ?? ""),
          minor: true,
        },
        ...(isClustered
          ? [{ title: "Member", text: (row: Operation) => row.location.replace(/^none$/, ""), minor: true }]
          : []),
        {
          title: "Started",
          render: (row) => <Ago time={row.created_at} />,
          minor: true,
        },
      ]}
      actions={(row) => <Cancel row={row} />}
    />
  );
}

function Cancel({ row }: { row: Operation }) {
  const { api } = useScope();
  return (
    row.may_cancel &&
    isRunning(row) && (
      <DialogAction
        label="Cancel"
        submit="Cancel operation"
        kind="danger"
        title={`Cancel "${`${row.description} ${subjectOf(row)}`.trim()}"?`}
        run={() => call("DELETE", api(urls.operations.one(row.id)))}
      >
        <p>
          {row.class === "token"
            ? "The operation's token can then no longer be used."
            : "The operation stops before it is complete."}
        </p>
      </DialogAction>
    )
  );
}

const MAX_ENDED = 10;

/** A button with the number of running tasks in all projects, which opens their list beside the page. */
export function OperationsDrawer() {
  const { link, onProject } = useScope();
  const [isOpen, setOpen] = useState(false);
  const loaded = useKnownOperations(null);
  const tasks = (loaded.data ?? [])
    .filter((operation) => operation.class === "task")
    .sort((a, b) => b.created_at.localeCompare(a.created_at));
  const running = tasks.filter(isRunning);
  const ended = tasks.filter((task) => !isRunning(task)).slice(0, MAX_ENDED);
  const close = () => setOpen(false);
  return (
    <>
      <button className="quiet" aria-haspopup="dialog" onClick={() => setOpen(true)}>
        <Activity />
        <span className="wide">Operations</span>{" "}
        {running.length > 0 && <span className="badge count">{running.length}</span>}
      </button>
      {isOpen && (
        <Overlay label="Operations" className="drawer" onClose={close}>
          <div className="section-header">
            <h2>Operations</h2>
            <button onClick={close}>Close</button>
          </div>
          <Load from={loaded}>
            {() => (
              <>
                {!running.length && <Empty icon={Activity} title="Nothing is running" />}
                {[...running, ...ended].map((task) => (
                  <article key={task.id} className="task">
                    <div className="section-header">
                      <strong>{`${task.description} ${subjectOf(task)}`}</strong>
                      <Badge>{task.status}</Badge>
                    </div>
                    {isRunning(task) ? <Progress operation={task} /> : <p>{errorText(task)}</p>}
                    <div className="section-header">
                      <small>
                        <Ago time={task.created_at} />
                      </small>
                      <Cancel row={task} />
                    </div>
                  </article>
                ))}
              </>
            )}
          </Load>
          {onProject("can_view") && (
            <Link to={link("/operations")} onClick={close}>
              This project's operations of the last week
            </Link>
          )}
        </Overlay>
      )}
    </>
  );
}
