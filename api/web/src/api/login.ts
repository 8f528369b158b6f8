/** The ways in which a browser gets a session: a login link, single sign-on, and an invitation. */

import { get, start } from "./client";
import { type Session, session } from "./session";
import type { Server } from "./types";
import * as urls from "./urls";

const PENDING = "lxd-node.pending-login";
const BROWSER = "lxd-node.browser";

/** Go to the identity provider to log in. A secret in this tab keeps others from finishing or forcing the login. */
export async function beginSingleSignOn(): Promise<void> {
  const { url, ...pending } = await start<{ url: string; state: string; verifier: string }>("POST", urls.oidc.login);
  sessionStorage.setItem(PENDING, JSON.stringify({ ...pending, page: location.pathname + location.search }));
  location.assign(url);
}

async function finishSingleSignOn(answer: URLSearchParams): Promise<Session> {
  const pending = JSON.parse(sessionStorage.getItem(PENDING) ?? "null");
  if (pending?.state !== answer.get("state")) throw new Error("This login was not started in this tab: log in again");
  sessionStorage.removeItem(PENDING);
  history.replaceState(null, "", pending.page);
  const error = answer.get("error_description") || answer.get("error");
  if (error) throw new Error(`The identity provider refused the login: ${error}`);
  return start<Session>("POST", urls.oidc.callback, { code: answer.get("code"), verifier: pending.verifier });
}

/** Return a random key for an authenticator app: 160 bits in base32. The server never sends one. */
export function newTotpKey(): string {
  const random = crypto.getRandomValues(new Uint8Array(32));
  return Array.from(random, (byte) => "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"[byte % 32]).join("");
}

/** Return the random value by which the server knows this browser, so that others' failed logins do not delay it. */
export function browserId(): string {
  const id = localStorage.getItem(BROWSER) ?? crypto.randomUUID();
  localStorage.setItem(BROWSER, id);
  return id;
}

/** What the user has yet to do: accept the `invitation` with this token, or allow a link to `replace` the login. */
export interface Pending {
  invitation?: string;
  replace?: () => Promise<void>;
}

/** Carry out the login step that the URL's fragment asks for. Browsers never send the fragment to a server. */
export async function continueLogin(): Promise<Pending> {
  const fragment = new URLSearchParams(location.hash.slice(1));
  if (!["login", "sso", "state", "invitation"].some((name) => fragment.has(name))) return {};
  history.replaceState(null, "", location.pathname + location.search);
  const redeem = async () =>
    session.set(await start<Session>("POST", urls.logins.redeem, { token: fragment.get("login") }));
  if (fragment.has("invitation")) return { invitation: fragment.get("invitation")! };
  if (fragment.has("state")) {
    session.set(await finishSingleSignOn(fragment));
    return {};
  }
  // Any page can send the browser to such a link.
  if ((await get<Server>(urls.server.root)).data.auth === "trusted")
    return { replace: fragment.has("sso") ? beginSingleSignOn : () => redeem().then(() => location.reload()) };
  await (fragment.has("sso") ? beginSingleSignOn() : redeem());
  return {};
}
