/** The ways in which a browser gets a session: a login link, and single sign-on. */

import { start } from "./client";
import { type Session, session } from "./session";
import * as urls from "./urls";

const PENDING = "lxd-node.pending-login";

/** Leave for the identity provider. What only this tab knows keeps anyone else from finishing the login, or forcing one. */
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

/** Take the step of a login that the address asks for. It is in the fragment, which browsers send to no server. */
export async function continueLogin(): Promise<void> {
  const fragment = new URLSearchParams(location.hash.slice(1));
  if (!["login", "sso", "state"].some((name) => fragment.has(name))) return;
  history.replaceState(null, "", location.pathname + location.search);
  if (fragment.has("sso")) await beginSingleSignOn();
  else if (fragment.has("state")) session.set(await finishSingleSignOn(fragment));
  else session.set(await start<Session>("POST", urls.logins.redeem, { token: fragment.get("login") }));
}
