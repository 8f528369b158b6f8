/** Tell the server that a person is using this login. API requests alone do not prevent the idle timeout. */

import { currentSecret, isReportDue } from "./session";

const INPUTS = ["keydown", "pointerdown", "pointermove", "wheel"];
const BUSY_MS = 30_000;

/** Report activity, at most once a minute for all tabs together. */
export async function reportActivity(): Promise<void> {
  if (!isReportDue()) return;
  const headers = { Authorization: `Bearer ${await currentSecret()}` };
  // Errors can be ignored here: the page's other requests report a lost server or an ended login.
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

/** Report activity while a person waits for their own upload or task, so that the login does not time out. */
export async function whileWaiting<T>(work: Promise<T>): Promise<T> {
  const timer = setInterval(() => void reportActivity(), BUSY_MS);
  try {
    return await work;
  } finally {
    clearInterval(timer);
  }
}
