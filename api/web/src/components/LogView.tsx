/** Logs that open at the newest line, follow new output, and can be searched. */

import { useQuery } from "@tanstack/react-query";
import { ArrowDownToLine, Pause, RefreshCw } from "lucide-react";
import { type ReactNode, type UIEvent, memo, useEffect, useLayoutEffect, useMemo, useRef, useState } from "react";
import { get, query, send } from "../api/client";
import { messageOf } from "../api/live";
import type { Instance, Output } from "../api/types";
import * as urls from "../api/urls";
import { useScope } from "../context";
import * as format from "../format";
import { type Line, patternFor, withOutput } from "../logs";
import { Notice } from "./basics";
import "./logView.css";

const POLL_MS = 1500;
/** The server sends up to 128 KiB at a time. After a part of this length, more is probably waiting. */
const LONG_PART = 30_000;
/** How many lines are rendered at first, and how many more on request. A search covers all lines. */
const PAGE_LINES = 1000;
/** Within this distance of its end, in pixels, a log counts as scrolled to the end. */
const END_MARGIN = 8;
const SOURCE_COLOURS = 4;
const LOADING = "Loading…";
const EMPTY = "This log is empty.";

interface Feed {
  earlier?: Output["earlier"];
  error?: string;
}

/**
 * Read the output of instances, and then only what they add. `feeds` has those whose first read has ended.
 *
 * Output causes no events, and a waiting request would occupy one of the browser's six connections, so this polls.
 */
function useOutput(project: string, names: string[]) {
  const [lines, setLines] = useState<Line[]>([]);
  const [feeds, setFeeds] = useState<ReadonlyMap<string, Feed>>(new Map());
  const joined = names.join("/");
  useEffect(() => {
    const aborter = new AbortController();
    const follow = async (name: string) => {
      const url = urls.logs(urls.instances.one(name)).output;
      let cursor = "";
      while (!aborter.signal.aborted) {
        let output = "";
        let feed: Feed;
        try {
          let part: Output;
          do {
            part = (await get<Output>(query(url, { project, cursor }), aborter.signal)).data;
            output += part.output;
            cursor = part.cursor;
            // The rotated file can be short, so even a short first part may not be the last.
          } while (part.output.length > LONG_PART || (part.output && part.output === output));
          feed = { earlier: part.earlier };
        } catch (error) {
          feed = { error: messageOf(error) };
        }
        if (aborter.signal.aborted) return;
        setLines((old) => withOutput(old, name, output));
        setFeeds((old) =>
          JSON.stringify(old.get(name)) === JSON.stringify(feed) ? old : new Map(old).set(name, feed),
        );
        await new Promise((resolve) => setTimeout(resolve, POLL_MS));
      }
    };
    joined.split("/").filter(Boolean).forEach(follow);
    return () => {
      aborter.abort();
      setLines([]);
      setFeeds(new Map());
    };
  }, [project, joined]);
  return { lines, feeds };
}

interface Props {
  /** Instances of the selected project. Those whose console the user may not read are left out. */
  instances: Pick<Instance, "name">[];
  /** Further controls for the toolbar. */
  tools?: ReactNode;
}

/** The output of instances. With several, each line has its instance's name, and one instance can be selected. */
export function LogView({ instances, tools }: Props) {
  const { onInstance, project } = useScope();
  const names = instances.map(({ name }) => name).filter((name) => onInstance("can_access_console", name));
  const { lines, feeds } = useOutput(project, names);
  const [chosen, choose] = useState("");
  const only = names.includes(chosen) ? chosen : "";
  const selected = useMemo(() => (only ? lines.filter(({ source }) => source === only) : lines), [lines, only]);
  const selectedFeeds = [...feeds].filter(([name]) => !only || name === only);
  const choice = names.length > 1 && (
    <select aria-label="Instance" value={only} onChange={(event) => choose(event.target.value)}>
      <option value="">All instances</option>
      {names.map((name) => (
        <option key={name}>{name}</option>
      ))}
    </select>
  );
  const errors = selectedFeeds.flatMap(([name, { error }]) =>
    error ? [`Cannot read the output of ${name}: ${error}`] : [],
  );
  const moves = selectedFeeds.flatMap(([name, { earlier }]) =>
    earlier
      ? [
          `The output of ${name} before ${format.time(earlier.until)} is not shown, because it ran on ${earlier.location} until then.`,
        ]
      : [],
  );
  return (
    <Log
      lines={selected}
      sources={names.length > 1 ? names : undefined}
      empty={feeds.size < names.length ? LOADING : errors.length ? "" : EMPTY}
      isLive
      tools={
        <>
          {tools}
          {choice}
        </>
      }
    >
      {errors.length > 0 && <Notice kind="warn">{errors.join("\n")}</Notice>}
      {moves.length > 0 && <Notice kind="info">{moves.join("\n")}</Notice>}
    </Log>
  );
}

/** A log file. The API sends it only as a whole, so it is read again only on request. */
export function LogFile({ url, tools }: { url: string; tools?: ReactNode }) {
  const file = useQuery({
    queryKey: ["log", url],
    queryFn: async () => withOutput([], "", await (await send("GET", url)).text()),
    structuralSharing: false,
    gcTime: 0,
  });
  return (
    <Log
      lines={file.data ?? []}
      empty={file.isPending ? LOADING : file.error ? "" : EMPTY}
      tools={
        <>
          {tools}
          <button onClick={() => void file.refetch()}>
            <RefreshCw />
            Reload
          </button>
        </>
      }
    >
      {file.error && <Notice kind="warn">Cannot read this log: {file.error.message}</Notice>}
    </Log>
  );
}

interface LogProps {
  lines: Line[];
  /** The names to show before the lines. */
  sources?: string[];
  /** What to say while there are no lines. */
  empty: string;
  /** Lines arrive by themselves. */
  isLive?: boolean;
  tools: ReactNode;
  /** Notices. */
  children: ReactNode;
}

function Log({ lines, sources, empty, isLive, tools, children }: LogProps) {
  const [search, setSearch] = useState("");
  const [limit, setLimit] = useState(PAGE_LINES);
  /** While the log is paused, the ID of its last line. Later lines are held back, so that the text stands still. */
  const [pausedAt, setPausedAt] = useState<number>();
  const frame = useRef<HTMLDivElement>(null);
  /** The distance of the visible part's top from the end of the log, which is kept when earlier lines are added. */
  const fromEnd = useRef(0);
  const pattern = useMemo(() => (search ? patternFor(search) : undefined), [search]);
  const found = useMemo(() => (pattern ? lines.filter(({ text }) => pattern.test(text)) : lines), [lines, pattern]);
  const isPaused = pausedAt !== undefined;
  const end = isPaused ? found.findLastIndex(({ id }) => id <= pausedAt) + 1 : found.length;
  const start = Math.max(end - limit, 0);
  const pause = () => setPausedAt(lines.at(-1)?.id ?? 0);

  useLayoutEffect(() => {
    frame.current!.scrollTop = frame.current!.scrollHeight - fromEnd.current;
  }, [limit]);
  useLayoutEffect(() => {
    if (!isPaused) frame.current!.scrollTop = frame.current!.scrollHeight;
  }, [found, isPaused]);
  const onScroll = ({ currentTarget: { scrollHeight, scrollTop, clientHeight } }: UIEvent) => {
    fromEnd.current = scrollHeight - scrollTop;
    if (fromEnd.current - clientHeight <= END_MARGIN) setPausedAt(undefined);
    else if (!isPaused) pause();
  };

  const counts = [
    pattern && format.count(found.length, "matching line"),
    isLive && (isPaused ? "Paused" : "Following"),
    end < found.length && format.count(found.length - end, "new line"),
  ];
  const nothing = pattern && lines.length ? `No line contains "${search}".` : empty;
  return (
    <div className="stack log-view">
      <div className="row">
        <input
          type="search"
          aria-label="Search the log"
          placeholder="Search the log"
          value={search}
          onChange={(event) => {
            setSearch(event.target.value);
            setPausedAt(undefined);
          }}
        />
        {tools}
        <span className="muted counts">{counts.filter(Boolean).join(" · ")}</span>
        {isLive && (
          <button onClick={() => (isPaused ? setPausedAt(undefined) : pause())}>
            {isPaused ? <ArrowDownToLine /> : <Pause />}
            {isPaused ? "Follow" : "Pause"}
          </button>
        )}
      </div>
      {children}
      <div
        ref={frame}
        className="lines"
        role="log"
        aria-label="Output"
        aria-live="off"
        tabIndex={0}
        onScroll={onScroll}
      >
        {start > 0 && <button onClick={() => setLimit(limit + PAGE_LINES)}>Show earlier lines</button>}
        {found.slice(start, end).map((line) => (
          <Row key={line.id} line={line} pattern={pattern} position={sources?.indexOf(line.source)} />
        ))}
        {!found.length && <p className="muted">{nothing}</p>}
      </div>
    </div>
  );
}

/** `position` is that of the line's instance among several, and chooses the colour of its name. */
const Row = memo(function Row({ line, pattern, position }: { line: Line; pattern?: RegExp; position?: number }) {
  const parts = pattern ? line.text.split(pattern) : [line.text];
  return (
    <div>
      {position !== undefined && <span className={`source source-${position % SOURCE_COLOURS}`}>{line.source} </span>}
      {parts.map((part, index) => (index % 2 ? <mark key={index}>{part}</mark> : part))}
    </div>
  );
});
