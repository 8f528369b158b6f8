import { ChevronRight, SearchX } from "lucide-react";
import { Fragment, type ReactNode, useState } from "react";
import { useParameter } from "../context";
import { groupBy } from "../stacks";
import { Empty } from "./basics";
import "./table.css";

export interface Column<T> {
  title: string;
  /** The cell's text, by which rows are searched and sorted. */
  text?: (row: T) => string;
  /** Sorts the rows instead of the text. */
  number?: (row: T) => number | undefined;
  render?: (row: T) => ReactNode;
  /** The cell of a row that stands for these rows. See `nest`. */
  summary?: (rows: T[]) => ReactNode;
  /** Hidden on narrow screens. */
  minor?: boolean;
}

interface Props<T> {
  label: string;
  rows: T[];
  columns: Column<T>[];
  id: (row: T) => string;
  empty: ReactNode;
  searchable?: boolean;
  /** More text by which a row is found. */
  keywords?: (row: T) => string;
  actions?: (row: T) => ReactNode;
  /** Makes rows selectable, and renders the buttons for the selected ones. */
  bulk?: (rows: T[]) => ReactNode;
  /** Folds the rows with the same key into one row, which shows each column's `summary`. The key "" folds nothing. */
  nest?: {
    key: (row: T) => string;
    /** What the rows are together, such as "stack shop", for screen readers. */
    name: (rows: T[]) => string;
    actions?: (rows: T[]) => ReactNode;
  };
}

const PAGE = 100;
const collator = new Intl.Collator(undefined, { numeric: true });

/** A table with search, sorting, pages and selection. */
export function Table<T>(props: Props<T>) {
  const { label, rows, columns, id, empty, searchable, keywords, actions, bulk, nest } = props;
  const [linked, setLinked] = useParameter("search");
  // The input has its own state, because the URL is updated too late for smooth typing.
  const [search, setSearch] = useState(searchable ? linked : "");
  const [order, setOrder] = useState({ column: searchable ? 0 : -1, sign: 1 });
  const [wantedPage, setPage] = useState(0);
  const [selection, setSelection] = useState<ReadonlySet<string>>(new Set());
  const [unfolded, setUnfolded] = useState<ReadonlyMap<string, boolean>>(new Map());
  if (!rows.length) return empty;

  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const texts = [keywords, ...columns.map((column) => column.text)];
  const shown = rows.filter((row) =>
    words.every((word) => texts.some((text) => text?.(row).toLowerCase().includes(word))),
  );
  const key = columns[order.column]?.text;
  if (key) shown.sort((a, b) => order.sign * collator.compare(key(a), key(b)));
  const number = columns[order.column]?.number;
  if (number) shown.sort((a, b) => order.sign * ((number(a) ?? -1) - (number(b) ?? -1)));
  const keyOf = (row: T) => nest?.key(row) ?? "";
  const entries = groupBy(shown, keyOf);
  const pages = Math.ceil(entries.length / PAGE);
  const page = Math.min(wantedPage, Math.max(pages - 1, 0));
  const selected = shown.filter((row) => selection.has(id(row)));
  const select = (changed: T[], isOn: boolean) => {
    const next = new Set(selection);
    changed.forEach((row) => (isOn ? next.add(id(row)) : next.delete(id(row))));
    setSelection(next);
  };

  const hasNests = rows.some(keyOf);
  const hasActions = !!(actions || nest?.actions);
  const checkbox = (name: string, own: T[]) =>
    bulk && (
      <td className="select">
        <input
          type="checkbox"
          aria-label={`Select ${name}`}
          checked={own.every((row) => selection.has(id(row)))}
          onChange={(event) => select(own, event.target.checked)}
        />
      </td>
    );
  const cells = (content: (column: Column<T>) => ReactNode, buttons: ReactNode, fold?: ReactNode) => (
    <>
      {columns.map((column, index) => (
        <td key={column.title} className={column.minor ? "minor" : ""}>
          {hasNests && !index ? (
            <div className="foldable">
              {fold ?? <span className="no-icon" />}
              <div>{content(column)}</div>
            </div>
          ) : (
            content(column)
          )}
        </td>
      ))}
      {hasActions && (
        <td>
          <div className="row actions">{buttons}</div>
        </td>
      )}
    </>
  );
  const plainRow = (row: T) => (
    <tr key={id(row)} className={keyOf(row) ? "child" : undefined}>
      {checkbox(id(row), [row])}
      {cells((column) => (column.render ?? column.text)?.(row), actions?.(row))}
    </tr>
  );
  const nestedRows = (matches: T[]) => {
    const nestKey = keyOf(matches[0]);
    // The summary and the actions cover the rows that the search hides too.
    const all = rows.filter((row) => keyOf(row) === nestKey);
    const isOpen = unfolded.get(nestKey) ?? words.length > 0;
    const fold = (
      <button
        type="button"
        className="quiet fold"
        aria-label={`Contents of ${nest!.name(all)}`}
        aria-expanded={isOpen}
        onClick={() => setUnfolded(new Map(unfolded).set(nestKey, !isOpen))}
      >
        <ChevronRight />
      </button>
    );
    return (
      <Fragment key={`nest ${nestKey}`}>
        <tr>
          {checkbox(nest!.name(all), matches)}
          {cells((column) => column.summary?.(all), nest!.actions?.(all), fold)}
        </tr>
        {isOpen && matches.map(plainRow)}
      </Fragment>
    );
  };

  return (
    <>
      {searchable && (
        <div className="toolbar">
          <input
            type="search"
            placeholder="Search"
            aria-label={`Search ${label}`}
            value={search}
            onChange={(event) => {
              setSearch(event.target.value);
              setLinked(event.target.value);
              setUnfolded(new Map());
            }}
          />
          {bulk && selected.length > 0 && (
            <div className="row">
              <span className="muted">{selected.length} selected</span>
              {bulk(selected)}
            </div>
          )}
        </div>
      )}
      {shown.length ? (
        <div className="table card" role="region" aria-label={`Table of ${label}`} tabIndex={0}>
          <table aria-label={label}>
            <thead>
              <tr>
                {bulk && (
                  <th className="select">
                    <input
                      type="checkbox"
                      aria-label={`Select all ${shown.length}`}
                      checked={selected.length === shown.length}
                      onChange={(event) => select(shown, event.target.checked)}
                    />
                  </th>
                )}
                {columns.map((column, index) => (
                  <th
                    key={column.title}
                    className={column.minor ? "minor" : ""}
                    aria-sort={index === order.column ? (order.sign > 0 ? "ascending" : "descending") : undefined}
                  >
                    {searchable && (column.text || column.number) ? (
                      <button
                        type="button"
                        onClick={() => setOrder({ column: index, sign: index === order.column ? -order.sign : 1 })}
                      >
                        {column.title}
                      </button>
                    ) : (
                      column.title
                    )}
                  </th>
                ))}
                {hasActions && (
                  <th>
                    <span className="hidden">Actions</span>
                  </th>
                )}
              </tr>
            </thead>
            <tbody>
              {entries
                .slice(page * PAGE, (page + 1) * PAGE)
                .map((entry) => (keyOf(entry[0]) ? nestedRows(entry) : plainRow(entry[0])))}
            </tbody>
          </table>
        </div>
      ) : (
        <Empty icon={SearchX} title={`No ${label} match "${search}"`} />
      )}
      {pages > 1 && (
        <nav className="row pages" aria-label="Pages">
          <span className="muted">
            {page * PAGE + 1} to {Math.min((page + 1) * PAGE, entries.length)} of {entries.length}
          </span>
          <button type="button" disabled={page === 0} onClick={() => setPage(page - 1)}>
            Previous
          </button>
          <button type="button" disabled={page === pages - 1} onClick={() => setPage(page + 1)}>
            Next
          </button>
        </nav>
      )}
    </>
  );
}
