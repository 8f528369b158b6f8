import { ChevronRight, History as HistoryIcon, Server, Undo2, UserRound } from "lucide-react";
import { type FormEvent, useState } from "react";
import { call, query } from "../api/client";
import { useApi } from "../api/live";
import type { HistoryEntry } from "../api/types";
import * as urls from "../api/urls";
import { Diff, toYaml } from "../components/Diff";
import { DialogAction } from "../components/actions";
import { Ago, Check, Empty, Input, Load, Page } from "../components/basics";
import { useParameter } from "../context";
import * as format from "../format";
import "./history.css";

const PAGE = 50;

/** The authors that have no name, by their kind. All others are parts of the cluster. */
const UNNAMED: Record<string, string> = {
  password: "An account",
  oidc: "A user of single sign-on",
  certificate: "A certificate",
};
const CLIENT = /^(unix|certificate|ca|login|oidc|password):/;

/** Return who is behind a change or a login. `members` has the names of the cluster's members by their IDs. */
export function authorOf(
  { author, author_name }: { author: string; author_name: string },
  members: Record<string, string> = {},
): string {
  const [kind, id] = author.split(":");
  if (author_name) return author_name;
  if (author === "unix:0") return "root";
  return UNNAMED[kind] ?? (CLIENT.test(author) ? format.shorten(author) : (members[id] ?? "The cluster"));
}

export function History() {
  const [object, setObject] = useParameter("object");
  const [author, setAuthor] = useParameter("author");
  const onSubmit = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    const form = new FormData(event.currentTarget);
    setObject(String(form.get("object")));
    setAuthor(String(form.get("author")));
  };
  return (
    <Page title="History" subtitle="Who has changed what. Open an entry to see its details, or to revert it.">
      <form className="key toolbar" onSubmit={onSubmit}>
        <Input label="Object" name="object" defaultValue={object} placeholder="/1.0/profiles/default" />
        <Input label="Author" name="author" defaultValue={author} placeholder="Name or email address" />
        <button>Filter</button>
      </form>
      <HistoryList object={object} author={author} />
    </Page>
  );
}

/** The changes to the object at a URL, or to everything, newest first. */
export function HistoryList({ object, author }: { object?: string; author?: string }) {
  const [until, setUntil] = useParameter("until");
  const [showsAll, setShowsAll] = useState(false);
  const url = query(urls.history.all, { object, author, until, steps: showsAll ? "" : "false", limit: PAGE });
  return (
    <Load from={useApi<{ entries: HistoryEntry[]; members: Record<string, string> }>(url)}>
      {({ entries, members }) => (
        <>
          {entries.length ? (
            <ol className="history card">
              {entries.toReversed().map((entry) => (
                <HistoryItem key={entry.id} entry={entry} author={authorOf(entry, members)} />
              ))}
            </ol>
          ) : (
            <Empty title="No changes were recorded" icon={HistoryIcon} />
          )}
          <nav className="row pages" aria-label="Pages">
            <Check
              label="Show intermediate steps and internal changes"
              checked={showsAll}
              onChange={(event) => setShowsAll(event.target.checked)}
            />
            <button disabled={!until} onClick={() => setUntil("")}>
              Newest
            </button>
            <button disabled={entries.length < PAGE} onClick={() => setUntil(String(entries[0].index - 1))}>
              Older
            </button>
          </nav>
        </>
      )}
    </Load>
  );
}

function Changes({ entry, isReversed }: { entry: HistoryEntry; isReversed?: boolean }) {
  const changes = entry.changes.filter(({ before, after }) => toYaml(before) !== toYaml(after));
  if (!changes.length) return <p className="muted">No record was changed.</p>;
  return changes.map(({ key, before, after }) => (
    <div key={key}>
      <code className="muted">{key}</code>
      <Diff before={isReversed ? after : before} after={isReversed ? before : after} />
    </div>
  ));
}

function HistoryItem({ entry, author }: { entry: HistoryEntry; author: string }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <li>
      <details onToggle={(event) => setOpen(event.currentTarget.open)}>
        <summary>
          <ChevronRight />
          <span>{format.shorten(entry.request)}</span>
          <span className="muted">
            {entry.author_name || CLIENT.test(entry.author) ? <UserRound /> : <Server />}
            {author}
          </span>
          <span className="muted">
            <Ago time={entry.at} />
          </span>
        </summary>
        {isOpen && (
          <div className="stack">
            <p className="muted">
              Change {entry.id}, on {format.time(entry.at)}
              {/* Anybody can choose the name of a certificate. */}
              {entry.author.startsWith("certificate:") && `, with ${format.shorten(entry.author).replace(":", " ")}`}
            </p>
            <Changes entry={entry} />
            {entry.revertible && (
              <div>
                <DialogAction
                  label="Revert"
                  icon={Undo2}
                  kind="danger"
                  title={`Revert "${entry.request}"?`}
                  done="Reverted the change"
                  run={() => call("POST", urls.history.revert(entry.id))}
                >
                  <p>The revert is validated, and recorded as a new change:</p>
                  <Changes entry={entry} isReversed />
                </DialogAction>
              </div>
            )}
          </div>
        )}
      </details>
    </li>
  );
}
