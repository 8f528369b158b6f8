/** Requests to the REST API. */

import { whileWaiting } from "./activity";
import { currentSecret, session } from "./session";
import type { Operation } from "./types";

/** An error response. `status` is 0 if the server could not be reached. */
export class ApiError extends Error {
  constructor(
    message: string,
    readonly status: number,
  ) {
    super(message);
  }
}

/** Build a URL path in which every interpolated value is exactly one path segment. */
export function path(parts: TemplateStringsArray, ...values: string[]): string {
  return parts.reduce((result, part, index) => {
    const value = values[index - 1];
    // Browsers resolve "." and ".." in a path, even when they are percent-encoded.
    if (value === "" || value === "." || value === "..") throw new ApiError(`"${value}" is not a valid name`, 400);
    return result + encodeURIComponent(value) + part;
  });
}

/** Add the non-empty parameters to a URL that may already have some. */
export function query(url: string, parameters: Record<string, string | number | undefined>): string {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined && value !== "");
  const text = new URLSearchParams(given.map(([name, value]) => [name, String(value)])).toString();
  return text ? `${url}${url.includes("?") ? "&" : "?"}${text}` : url;
}

interface Failure {
  error?: string;
  err?: string;
  remedy?: string;
  metadata?: { output?: unknown } | null;
}

/** Return the message of an error response or a failed operation, followed by its remedy or its command's output. */
export function errorText(failure: Failure): string {
  const message = [failure.error, failure.err, failure.remedy].filter(Boolean).join(". ");
  const output = failure.metadata?.output;
  return message && output && typeof output === "string" ? `${message}: ${output}` : message;
}

interface Options {
  body?: unknown;
  etag?: string;
  signal?: AbortSignal;
  /** The last administrator has agreed to lose that role. */
  stepsDown?: boolean;
}

export type Safeguard = "code" | "step-down";
/** The errors of `node/auth/safeguards.py`, after which a request is repeated if the user confirms it. */
const SAFEGUARDS = new Map<unknown, Safeguard>([
  ["This change gives lasting access, so it needs a fresh code", "code"],
  ["You are the last administrator, and this change would end your access", "step-down"],
]);
let ask: ((kind: Safeguard) => Promise<boolean>) | undefined;

/** Set the function that asks the user, and that resolves to whether the request is to be repeated. */
export function onSafeguard(listener: typeof ask): void {
  ask = listener;
}

/** Send a request, and return the response if it is successful. A body that is not a Blob is sent as JSON. */
export async function send(method: string, url: string, options: Options = {}): Promise<Response> {
  const { body, etag, signal, stepsDown } = options;
  const headers = new Headers();
  const secret = await currentSecret();
  if (secret) headers.set("Authorization", `Bearer ${secret}`);
  if (stepsDown) headers.set("X-LXD-Node-Step-Down", "true");
  if (etag) headers.set("If-Match", etag);
  if (body !== undefined)
    headers.set("Content-Type", body instanceof Blob ? "application/octet-stream" : "application/json");
  let response: Response;
  try {
    const data = body === undefined || body instanceof Blob ? body : JSON.stringify(body);
    const sent = fetch(url, { method, headers, body: data, signal, cache: "no-store" });
    response = await (body instanceof Blob ? whileWaiting(sent) : sent);
  } catch (error) {
    if (signal?.aborted) throw error;
    throw new ApiError("The server cannot be reached", 0);
  }
  if (response.ok) return response;
  const envelope = await response.json().catch(() => ({}));
  const safeguard = SAFEGUARDS.get(envelope.error);
  if (safeguard && ask) {
    if (!(await ask(safeguard))) throw new ApiError("Nothing was changed, because you did not confirm it", 403);
    return send(method, url, { ...options, stepsDown: stepsDown || safeguard === "step-down" });
  }
  throw new ApiError(errorText(envelope) || `HTTP status ${response.status}`, response.status);
}

export interface Fetched<T> {
  data: T;
  etag: string;
}

export async function get<T>(url: string, signal?: AbortSignal): Promise<Fetched<T>> {
  const response = await send("GET", url, { signal });
  return { data: (await response.json()).metadata, etag: response.headers.get("ETag") ?? "" };
}

/** Send a request and return its metadata, which may be an operation that is still running. */
export async function start<T = Operation>(method: string, url: string, body?: unknown): Promise<T> {
  return (await (await send(method, url, { body })).json()).metadata;
}

/** Send a request, wait for its operation if it has one, and return the metadata of either. */
export async function call<T = Operation>(method: string, url: string, body?: unknown, etag?: string): Promise<T> {
  const envelope = await (await send(method, url, { body, etag })).json();
  if (envelope.type !== "async") return envelope.metadata;
  const project = new URL(url, location.origin).searchParams.get("project") ?? undefined;
  return (await wait(envelope.metadata.id, project)) as T;
}

/** Seconds for which a restarting server may be unreachable before the wait for an operation gives up. */
const RESTART_SECONDS = 60;

/** Wait for an operation, also through a restart of the server, and return it if it has succeeded. */
export async function wait(id: string, project?: string): Promise<Operation> {
  for (let attempt = 0; ; attempt++) {
    try {
      const { data } = await whileWaiting(get<Operation>(query(path`/1.0/operations/${id}/wait`, { project })));
      if (data.status_code !== 200) throw new ApiError(errorText(data) || data.status, data.status_code);
      return data;
    } catch (error) {
      if (!(error instanceof ApiError) || error.status || attempt === RESTART_SECONDS) throw error;
      await new Promise((resolve) => setTimeout(resolve, 1000));
    }
  }
}

/**
 * Have the browser save a response as a file, and return once it has begun. A plain link would not carry the login, so
 * the server issues one that works once.
 */
export async function download(url: string, name: string): Promise<void> {
  const issued = await start<{ id: string; path: string }>("POST", "/1.0/downloads", { url, name });
  const link = document.createElement("a");
  link.href = issued.path;
  link.download = name;
  link.click();
  await send("GET", path`/1.0/downloads/${issued.id}/wait`);
}

/** Open a websocket. Browsers allow no headers there, so the login is offered as a subprotocol. */
export function socket(url: string): WebSocket {
  const secret = session.get();
  return new WebSocket(`wss://${location.host}${url}`, secret ? ["lxd-node", `bearer.${secret}`] : []);
}
