/** Tell the server that a person is using this login. Requests alone do not keep it from ending as idle. */

import { currentSecret, isReportDue } from "./session";

const INPUTS = ["keydown", "pointerdown", "pointermove", "wheel"];
const BUSY_MS = 30_000;

/** Report activity, at most once a minute for all tabs together. */
export async function reportActivity(): Promise<void> {
  if (!isReportDue()) return;
  const headers = { Authorization: `Bearer ${await currentSecret()}` };
  // The page's other requests show it if the server is gone or the login has ended.
  await fetch("/1.0/logins/current/activity", { method: "POST", headers }).catch(() => undefined);
}

/** Report the person's input until the returned function is called. */
export function watchInput(): () => void {
  const stop = new AbortController();
  // Terminals and consoles keep their events from bubbling, but not from being captured.
  const options = { capture: true, passive: true, signal: stop.signal };
  INPUTS.forEach((type) => addEventListener(type, () => void reportActivity(), options));
  return () => stop.abort();
}

/** Count the time for which a person waits for their own upload or task as activity. */
export async function whileWaiting<T>(work: Promise<T>): Promise<T> {
  const timer = setInterval(() => void reportActivity(), BUSY_MS);
  try {
    return await work;
  } finally {
    clearInterval(timer);
  }
}
