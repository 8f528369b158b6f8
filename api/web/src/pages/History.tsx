import { type FormEvent, useState } from "react";
import { call, query } from "../api/client";
import { useApi } from "../api/live";
import type { HistoryEntry } from "../api/types";
import * as urls from "../api/urls";
import { Diff, toYaml } from "../components/Diff";
import { DialogAction } from "../components/actions";
import { Check, Empty, Input, Load, Page } from "../components/basics";
import { useParameter } from "../context";
import * as format from "../format";

const PAGE = 50;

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
    <Page title="History">
      <form className="key toolbar" onSubmit={onSubmit}>
        <Input label="Object" name="object" defaultValue={object} placeholder="/1.0/profiles/default" />
        <Input label="Author" name="author" defaultValue={author} placeholder="Name, email or unix:0" />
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
  const isShown = (entry: HistoryEntry) => showsAll || entry.events.length > 0 || !entry.author.startsWith("member:");
  return (
    <Load from={useApi<{ entries: HistoryEntry[] }>(query(urls.history.all, { object, author, until, limit: PAGE }))}>
      {({ entries }) => (
        <>
          {entries.some(isShown) ? (
            <ol className="history card">
              {entries
                .filter(isShown)
                .toReversed()
                .map((entry) => (
                  <Entry key={entry.id} entry={entry} />
                ))}
            </ol>
          ) : (
            <Empty title={entries.length ? "This page has only internal changes" : "No changes were recorded"} />
          )}
          <nav className="row pages" aria-label="Pages">
            <Check
              label="Show the members' internal changes"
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

function Entry({ entry }: { entry: HistoryEntry }) {
  const [isOpen, setOpen] = useState(false);
  return (
    <li>
      <details onToggle={(event) => setOpen(event.currentTarget.open)}>
        <summary>
          <span>{format.shorten(entry.request)}</span>
          <span className="muted">
            {entry.author_name && `${entry.author_name} · `}
            {format.shorten(entry.author)} · {format.time(entry.at)}
          </span>
        </summary>
        {isOpen && (
          <div className="stack">
            <Changes entry={entry} />
            {entry.revertible && (
              <div>
                <DialogAction
                  label="Revert"
                  kind="danger"
                  title={`Revert "${entry.request}"?`}
                  done="Reverted the change"
                  run={() => call("POST", urls.history.revert(entry.id))}
                >
                  <p>This is validated and recorded as a new change:</p>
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
