/** This browser's login, and its renewal at the identity provider. */

const SECRET = "lxd-node.session";
const RENEWAL = "lxd-node.renewal";
const ACTIVE = "lxd-node.active";
const REPORT_MS = 60_000;
const RETRY_MS = 10_000;
const MIN_DELAY_MS = 500;
/** Timers stand still while a computer sleeps, and other tabs log in, so the schedule is read again after this time. */
const MAX_DELAY_MS = 30_000;

/** A session from the server. Only one from single sign-on has the times, which are seconds from now. */
export interface Session {
  secret: string;
  expires_in?: number;
  renew_in?: number | null;
}

/**
 * The secret of this browser's login. It is not a cookie, because browsers send those to every port of a host, and so to
 * any container that has a proxy device there.
 */
export const session = {
  get: () => localStorage.getItem(SECRET),
  set({ secret, expires_in = 0, renew_in = null }: Session) {
    // A new login counts as activity, but a renewal does not.
    if (secret !== session.get()) localStorage.setItem(ACTIVE, String(Date.now()));
    localStorage.setItem(SECRET, secret);
    if (renew_in === null) localStorage.removeItem(RENEWAL);
    else schedule({ due: Date.now() + 1000 * renew_in, expiry: Date.now() + 1000 * expires_in });
  },
  clear() {
    localStorage.removeItem(SECRET);
    localStorage.removeItem(RENEWAL);
  },
};

/** Return whether the server should hear of a person's activity now. If so, the next report is due in a minute. */
export function isReportDue(): boolean {
  if (!session.get() || Math.abs(Date.now() - Number(localStorage.getItem(ACTIVE))) < REPORT_MS) return false;
  localStorage.setItem(ACTIVE, String(Date.now()));
  return true;
}

interface Renewal {
  due: number;
  expiry: number;
}

function scheduled(): Renewal {
  return JSON.parse(localStorage.getItem(RENEWAL) ?? "null") ?? { due: Infinity, expiry: Infinity };
}

function schedule(renewal: Renewal): void {
  localStorage.setItem(RENEWAL, JSON.stringify(renewal));
}

let onRenewal = () => {};

async function renewIfDue(): Promise<void> {
  // All tabs share the session, and the provider may accept each refresh token only once.
  await navigator.locks.request(RENEWAL, async () => {
    if (Date.now() < scheduled().due) return;
    const secret = session.get();
    const response = await fetch("/oidc/refresh", { method: "POST", body: JSON.stringify({ secret }) }).catch(
      () => null,
    );
    const envelope = await response?.json().catch(() => null);
    if (session.get() !== secret) return;
    if (envelope?.metadata) session.set(envelope.metadata);
    else if (response?.status === 400 || response?.status === 403) localStorage.removeItem(RENEWAL);
    else schedule({ ...scheduled(), due: Date.now() + RETRY_MS });
    onRenewal();
  });
}

/** Return the secret for a request. A session that has expired, as on a sleeping computer, is renewed first. */
export async function currentSecret(): Promise<string | null> {
  if (Date.now() >= scheduled().expiry) await renewIfDue();
  return session.get();
}

/** Renew the session whenever that is due. `listener` is called after each attempt, in all tabs. */
export function keepRenewed(listener: () => void): void {
  onRenewal = listener;
  addEventListener("storage", (event) => event.key === RENEWAL && listener());
  const wait = () => {
    const delay = Math.min(Math.max(scheduled().due - Date.now(), MIN_DELAY_MS), MAX_DELAY_MS);
    setTimeout(() => renewIfDue().finally(wait), delay);
  };
  wait();
}
