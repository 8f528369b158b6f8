import { Fragment, type ReactNode, useState } from "react";
import { useParameter } from "../context";
import { Empty } from "./basics";

export interface Column<T> {
  title: string;
  /** The cell's text, by which rows are searched and sorted. */
  text?: (row: T) => string;
  /** Sorts the rows instead of the text. */
  number?: (row: T) => number | undefined;
  render?: (row: T) => ReactNode;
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
  /** Keeps the rows with the same name together, below a heading. */
  group?: { name: (row: T) => string; heading: (name: string) => ReactNode };
}

const PAGE = 100;
const collator = new Intl.Collator(undefined, { numeric: true });

/** A table with search, sorting, pages and selection. */
export function Table<T>({ label, rows, columns, id, empty, searchable, keywords, actions, bulk, group }: Props<T>) {
  const [linked, setLinked] = useParameter("search");
  // The URL changes later than the input must.
  const [search, setSearch] = useState(searchable ? linked : "");
  const [order, setOrder] = useState({ column: searchable ? 0 : -1, sign: 1 });
  const [wantedPage, setPage] = useState(0);
  const [selection, setSelection] = useState<ReadonlySet<string>>(new Set());
  if (!rows.length) return empty;

  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  const texts = [keywords, ...columns.map((one) => one.text)];
  const shown = rows.filter((row) =>
    words.every((word) => texts.some((text) => text?.(row).toLowerCase().includes(word))),
  );
  const key = columns[order.column]?.text;
  if (key) shown.sort((a, b) => order.sign * collator.compare(key(a), key(b)));
  const number = columns[order.column]?.number;
  if (number) shown.sort((a, b) => order.sign * ((number(a) ?? -1) - (number(b) ?? -1)));
  if (group) shown.sort((a, b) => collator.compare(group.name(a), group.name(b)));
  const pages = Math.ceil(shown.length / PAGE);
  const page = Math.min(wantedPage, Math.max(pages - 1, 0));
  const selected = shown.filter((row) => selection.has(id(row)));
  const select = (changed: T[], isOn: boolean) => {
    const next = new Set(selection);
    changed.forEach((row) => (isOn ? next.add(id(row)) : next.delete(id(row))));
    setSelection(next);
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
                {actions && (
                  <th>
                    <span className="hidden">Actions</span>
                  </th>
                )}
              </tr>
            </thead>
            <tbody>
              {shown.slice(page * PAGE, (page + 1) * PAGE).map((row, index, all) => (
                <Fragment key={id(row)}>
                  {group && (!index || group.name(all[index - 1]) !== group.name(row)) && (
                    <tr className="group">
                      <th scope="rowgroup" colSpan={columns.length + Number(!!bulk) + Number(!!actions)}>
                        {group.heading(group.name(row))}
                      </th>
                    </tr>
                  )}
                  <tr>
                    {bulk && (
                      <td className="select">
                        <input
                          type="checkbox"
                          aria-label={`Select ${id(row)}`}
                          checked={selection.has(id(row))}
                          onChange={(event) => select([row], event.target.checked)}
                        />
                      </td>
                    )}
                    {columns.map((column) => (
                      <td key={column.title} className={column.minor ? "minor" : ""}>
                        {(column.render ?? column.text)?.(row)}
                      </td>
                    ))}
                    {actions && (
                      <td>
                        <div className="row actions">{actions(row)}</div>
                      </td>
                    )}
                  </tr>
                </Fragment>
              ))}
            </tbody>
          </table>
        </div>
      ) : (
        <Empty title={`No ${label} match "${search}"`} />
      )}
      {pages > 1 && (
        <nav className="row pages" aria-label="Pages">
          <span className="muted">
            {page * PAGE + 1} to {Math.min((page + 1) * PAGE, shown.length)} of {shown.length}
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
