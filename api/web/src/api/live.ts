/** Cached API reads, and the event stream that keeps them current. Nothing here polls. */

import { type Query, QueryCache, QueryClient, useQueries, useQuery } from "@tanstack/react-query";
import { useEffect, useState, useSyncExternalStore } from "react";
import { ApiError, get, query, socket } from "./client";
import type { Access, Health, Operation } from "./types";
import * as urls from "./urls";

export const cache = new QueryClient({
  queryCache: new QueryCache({
    // The login may have expired. Reading GET /1.0 again reveals that.
    onError: (error, entry) =>
      void (hasStatus(error, 403) && entry.queryKey[0] !== urls.server.root && refresh("/1.0?")),
  }),
  defaultOptions: {
    queries: { retry: false, refetchOnWindowFocus: false, refetchOnReconnect: false, networkMode: "always" },
  },
});

/** Read a URL, and read it again whenever an event concerns it. With `every`, also after that many seconds. */
export function useApi<T>(url: string | null, every?: number | ((data?: T) => number)) {
  const result = useQuery({
    queryKey: [url],
    queryFn: ({ signal }) => get<T>(url!, signal),
    enabled: url !== null,
    refetchInterval:
      typeof every === "function" ? ({ state }) => 1000 * every(state.data?.data) : every && every * 1000,
  });
  const at = result.dataUpdatedAt / 1000;
  return { data: result.data?.data, at, etag: result.data?.etag, error: result.error, reload: result.refetch };
}

/** Read several URLs like `useApi`, and return the data of each. */
export function useApis<T>(all: string[], every?: number) {
  const queries = all.map((url) => ({
    queryKey: [url],
    queryFn: ({ signal }: { signal: AbortSignal }) => get<T>(url, signal),
    refetchInterval: every && every * 1000,
  }));
  return useQueries({ queries }).map((result) => ({ data: result.data?.data, error: result.error }));
}

/** The result of a read, and its Unix time in seconds. */
export interface Reading<T> {
  at: number;
  data: T;
}

/** Return the last `count` results of `useApi`, oldest first. They are at least a second apart, to give sound rates. */
export function useReadings<T>({ at, data }: Reading<T | undefined>, count: number): Reading<T>[] {
  const [readings, setReadings] = useState<Reading<T>[]>([]);
  if (data && Math.abs(at - (readings.at(-1)?.at ?? 0)) >= 1) setReadings([...readings, { at, data }].slice(-count));
  return readings;
}

export interface Loaded<T> {
  data: T | undefined;
  error: Error | null;
  reload: () => Promise<unknown>;
}

const AUTH = "/1.0/auth/";
/** The objects that list their users. */
const WITH_USERS = [urls.profiles.all, urls.projects.all, urls.placementGroups.all, "/1.0/network", "/1.0/storage-"];
/** The URL prefixes to read again after a lifecycle event, by the start of its action. */
const AFFECTED: Record<string, string[]> = {
  "instance-": [
    urls.instances.all,
    urls.instances.states,
    urls.offsiteBackups.status,
    urls.server.failover,
    urls.divergedData.all,
    ...WITH_USERS,
  ],
  "image-": [urls.images.all],
  "profile-": [urls.instances.all, ...WITH_USERS],
  "project-": [urls.projects.all, AUTH],
  "instance-renamed": [AUTH],
  "instance-deleted": [AUTH],
  "identity-": [AUTH, urls.certificates.all],
  "auth-": [AUTH],
  "network-": ["/1.0/network", urls.externalAddresses.all, urls.projects.all],
  "placement-": [urls.placementGroups.all],
  "registry-": [urls.registries.all, urls.projects.all],
  "storage-": [urls.pools.all, urls.volumes.all],
  "certificate-": [urls.certificates.all, AUTH],
  "cluster-": ["/1.0/cluster", urls.instances.all],
  "config-": ["/1.0?", urls.offsiteBackups.status],
  "login-": [urls.logins.all],
  "notification-": [urls.notificationChannels.all],
  "trash-": [urls.trash.all],
  "backup-": urls.OF_OFFSITE_BACKUPS,
  "offsite-": urls.OF_OFFSITE_BACKUPS,
  "warning-": [urls.server.healthChecks],
};
/** The events that may change the result of the health checks. Reading the result runs the checks on all members. */
const CHANGES_HEALTH =
  /^(instance-(started|stopped|shutdown|restarted|recovered|(un)?healthy|failed-over|deleted)$|cluster-|offsite-)/;
/** Events that change nothing. A read can cause such an event, so reading again because of it would loop forever. */
const READS = /-(retrieved|exec|console)$/;
const BATCH_MS = 250;
const pending = new Set<string>();
/** Reads that were under way when their object changed. Aborting them would starve a page during a burst of events. */
const overtaken = new Set<Query>();

function invalidate(entry: Query): void {
  if (entry.state.fetchStatus === "fetching") overtaken.add(entry);
  else void cache.invalidateQueries({ queryKey: entry.queryKey, exact: true });
}

cache.getQueryCache().subscribe(({ query: entry }) => {
  if (entry.state.fetchStatus === "idle" && overtaken.delete(entry)) setTimeout(() => invalidate(entry), BATCH_MS);
});

/** Read the URLs with these prefixes again. A burst of calls leads to one request for each. */
export function refresh(...prefixes: string[]): void {
  if (!pending.size) {
    setTimeout(() => {
      const due = [...pending];
      pending.clear();
      const predicate = (entry: Query) => due.some((prefix) => `${entry.queryKey[0]}?`.startsWith(prefix));
      cache.getQueryCache().findAll({ predicate }).forEach(invalidate);
    }, BATCH_MS);
  }
  prefixes.forEach((prefix) => pending.add(prefix));
}

interface Live {
  /** While the server does not respond, the time of its last message, in milliseconds. */
  lostAt?: number;
  health?: Health;
  /** The operations seen in events, by ID, in the order in which they began. */
  operations: ReadonlyMap<string, Operation & { project: string }>;
}

const MAX_OPERATIONS = 200;
let live: Live = { operations: new Map() };
const listeners = new Set<() => void>();

function update(change: Partial<Live>): void {
  live = { ...live, ...change };
  listeners.forEach((listener) => listener());
}

function subscribe(listener: () => void): () => void {
  listeners.add(listener);
  return () => listeners.delete(listener);
}

export function useLive<T>(select: (live: Live) => T): T {
  return useSyncExternalStore(subscribe, () => select(live));
}

/** Return whether the data on the page may be out of date, because the server is lost or has no quorum. */
export function useIsStale(): boolean {
  return useLive((live) => live.lostAt !== undefined || live.health?.has_quorum === false);
}

/** Read everything again. A read that is under way is aborted, because it may be waiting for a dead member. */
function readAgain(): void {
  void cache.cancelQueries().then(() => cache.invalidateQueries());
}

type Event =
  | { type: "lifecycle"; metadata: { action: string } }
  | { type: "operation"; metadata: Operation; project?: string }
  | { type: "health"; metadata: Health };

function handle(event: Event): void {
  if (event.type === "operation") {
    const operation = { ...event.metadata, project: event.project || "default" };
    update({ operations: new Map([...new Map(live.operations).set(operation.id, operation)].slice(-MAX_OPERATIONS)) });
  } else if (event.type === "health") {
    if (JSON.stringify(live.health) === JSON.stringify(event.metadata)) return;
    if (live.health) readAgain();
    update({ health: event.metadata });
  } else if (!READS.test(event.metadata.action)) {
    const affected = Object.entries(AFFECTED).filter(([start]) => event.metadata.action.startsWith(start));
    if (CHANGES_HEALTH.test(event.metadata.action)) refresh(urls.server.healthChecks);
    refresh(urls.history.all, ...affected.flatMap(([, prefixes]) => prefixes));
  }
}

/** Follow the event stream while the component is mounted. A stream keeps its first `access`, so a change reopens it. */
export function useEventStream(access: Access): void {
  useEffect(() => followEvents(), [access]);
}

/**
 * How long the stream may be silent. The server sends a health event every three seconds, and a server that loses power
 * does not close its connections.
 */
const MAX_SILENCE_MS = 10_000;

/** Follow the event stream, and reconnect whenever it ends or falls silent, until the returned function is called. */
export function followEvents(): () => void {
  let stream: WebSocket;
  let timer: ReturnType<typeof setTimeout>;
  let failures = 0;
  let heardAt = live.lostAt ?? Date.now();
  const schedule = (step: () => void, milliseconds: number) => {
    clearTimeout(timer);
    timer = setTimeout(step, milliseconds);
  };
  const disconnect = () => {
    clearTimeout(timer);
    stream.onopen = null;
    stream.onmessage = null;
    stream.onclose = null;
    stream.close();
  };
  const lose = () => {
    disconnect();
    update({ lostAt: heardAt });
    refresh("/1.0?"); // The login may have ended.
    schedule(connect, Math.min(500 * 2 ** failures++, 5000));
  };
  const connect = () => {
    stream = socket(query(urls.server.events, { type: "lifecycle,operation,health", "all-projects": "true" }));
    schedule(lose, MAX_SILENCE_MS);
    stream.onopen = () => {
      // Anything may have happened in between.
      if (live.lostAt === undefined) cache.getQueryCache().getAll().forEach(invalidate);
      else readAgain();
      failures = 0;
      const ended = [...live.operations].filter(([, operation]) => operation.status_code >= 200);
      update({ lostAt: undefined, operations: new Map(ended) });
    };
    stream.onmessage = (message) => {
      heardAt = Date.now();
      schedule(lose, MAX_SILENCE_MS);
      handle(JSON.parse(message.data));
    };
    stream.onclose = lose;
  };
  connect();
  return disconnect;
}

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

export function hasStatus(error: unknown, status: number): boolean {
  return error instanceof ApiError && error.status === status;
}
