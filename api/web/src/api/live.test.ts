import { QueryObserver } from "@tanstack/react-query";
import { afterEach, beforeEach, expect, onTestFinished, test, vi } from "vitest";
import { cache, followEvents } from "./live";

let sockets: FakeSocket[];
let stop: () => void;

class FakeSocket {
  onopen?: () => void;
  onclose?: () => void;
  onmessage?: (message: { data: string }) => void;
  close = () => this.onclose?.();

  constructor() {
    sockets.push(this);
  }
}

const pass = (milliseconds: number) => vi.advanceTimersByTimeAsync(milliseconds);
const emit = (type: string, metadata: object) =>
  sockets.at(-1)!.onmessage!({ data: JSON.stringify({ type, metadata }) });

/** Show a cached URL as a page does, and return the function that reads it again. */
function watch(url: string, milliseconds = 0) {
  const queryFn = vi.fn(() => new Promise((resolve) => setTimeout(resolve, milliseconds, "new")));
  const observer = new QueryObserver(cache, { queryKey: [url], queryFn, initialData: "old", staleTime: Infinity });
  onTestFinished(observer.subscribe(() => undefined));
  return queryFn;
}

beforeEach(() => {
  vi.useFakeTimers();
  vi.stubGlobal("WebSocket", FakeSocket);
  vi.stubGlobal("location", { host: "server" });
  vi.stubGlobal("localStorage", { getItem: () => null });
  sockets = [];
  stop = followEvents();
});

afterEach(async () => {
  stop();
  await pass(10_000);
  cache.clear();
});

test.each([
  ["instance-started", "/1.0/instances?recursion=1", 1],
  ["instance-started", "/1.0/images", 0],
  ["instance-log-retrieved", "/1.0/instances/web/logs", 0],
  ["config-updated", "/1.0", 1],
  ["config-updated", "/1.0/instances", 0],
])("a burst of %s reads %s %i times", async (action, url, reads) => {
  const read = watch(url);
  for (let count = 0; count < 10; count++) {
    emit("lifecycle", { action });
    await pass(10);
  }
  await pass(1000);
  expect(read).toHaveBeenCalledTimes(reads);
});

test("a read that an event overtakes finishes, and is then repeated", async () => {
  const read = watch("/1.0/images", 2000);
  for (const action of ["image-created", "image-deleted"]) {
    emit("lifecycle", { action });
    await pass(500);
  }
  expect(read).toHaveBeenCalledTimes(1);
  await pass(8000);
  expect(read).toHaveBeenCalledTimes(2);
});

test("only a change of health reads everything again", async () => {
  const read = watch("/1.0/images");
  for (const quorum of [true, true, false]) {
    expect(read).not.toHaveBeenCalled();
    emit("health", { quorum });
    await pass(1000);
  }
  expect(read).toHaveBeenCalledTimes(1);
});

test("a lost stream is reconnected with backoff, and everything is read again", async () => {
  const read = watch("/1.0/images");
  for (const delay of [500, 1000, 2000, 4000, 5000]) {
    sockets.pop()!.close();
    await pass(delay - 1);
    expect(sockets).toHaveLength(0);
    await pass(1);
  }
  sockets[0].onopen!();
  await pass(0);
  expect(read).toHaveBeenCalledTimes(1);
});

test("a stream is replaced when it falls silent, but not while it has heartbeats", async () => {
  for (let beat = 0; beat < 10; beat++) {
    await pass(3000);
    emit("health", { quorum: true });
  }
  expect(sockets).toHaveLength(1);
  await pass(11_000);
  expect(sockets).toHaveLength(2);
});

test("a stopped stream is not reconnected", async () => {
  stop();
  await pass(10_000);
  expect(sockets).toHaveLength(1);
});
