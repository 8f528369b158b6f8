/** The pages before a login: the password form, an invitation, and the question whether a link may replace a session. */

import { Building2 } from "lucide-react";
import { QRCodeSVG } from "qrcode.react";
import { type FormEvent, type ReactNode, useEffect, useState } from "react";
import { start } from "../api/client";
import { messageOf } from "../api/live";
import { beginSingleSignOn, browserId, newTotpKey } from "../api/login";
import { session } from "../api/session";
import type { InvitationInfo, PasswordSession, Server } from "../api/types";
import * as urls from "../api/urls";
import { CODE } from "../components/Safeguards";
import { useRequest } from "../components/actions";
import { Check, Input, Notice } from "../components/basics";
import "./accounts.css";

function Card({ title, children }: { title: string; children: ReactNode }) {
  useEffect(() => {
    document.title = title;
  }, [title]);
  return (
    <main className="login card stack">
      <header>
        <img src="/ui/icon.svg" alt="" />
        <h1>{title}</h1>
        <p className="muted">{location.host}</p>
      </header>
      {children}
    </main>
  );
}

type Fields = Record<string, FormDataEntryValue>;

function Form({
  submit,
  run,
  children,
}: {
  submit: string;
  run: (fields: Fields) => Promise<void>;
  children: ReactNode;
}) {
  const request = useRequest();
  const onSubmit = (event: FormEvent<HTMLFormElement>) => {
    event.preventDefault();
    const fields = Object.fromEntries(new FormData(event.currentTarget));
    void request.run(() => run(fields));
  };
  return (
    <form className="stack" onSubmit={onSubmit}>
      {children}
      {request.error && <Notice kind="bad">{request.error}</Notice>}
      <button className="primary" aria-busy={request.isBusy} disabled={request.isBusy}>
        {submit}
      </button>
    </form>
  );
}

/** Start afresh with a new session, so that nothing of an earlier user stays in the page. */
function enter({ secret }: PasswordSession): void {
  session.set({ secret });
  location.reload();
}

/** The fields `password` and `repeated`. */
export function NewPassword({ label, minLength = 12 }: { label: string; minLength?: number }) {
  const field = { type: "password", autoComplete: "new-password", required: true };
  const help = `At least ${minLength} characters. Several unrelated words make a good password`;
  return (
    <>
      <Input label={label} name="password" help={help} {...field} />
      <Input label="Repeat the password" name="repeated" {...field} />
    </>
  );
}

/** The fields that set up a second factor: `totp_key`, and the code from the app under the name `field`. */
export function NewSecondFactor({ name, field = "code" }: { name: string; field?: string }) {
  const [key] = useState(newTotpKey);
  const label = encodeURIComponent(`${name} on ${location.hostname.replaceAll(":", "-")}`);
  return (
    <>
      <p>Scan this with an authenticator app, or enter the key there.</p>
      <QRCodeSVG
        value={`otpauth://totp/lxd-node:${label}?secret=${key}&issuer=lxd-node`}
        title="QR code of the key"
        className="qr-code"
        size={176}
        marginSize={4}
      />
      <Input label="Key" name="totp_key" value={key} readOnly />
      <Input label="Code from the app" required {...CODE} name={field} />
    </>
  );
}

export function LogIn({ server, firstError }: { server: Server; firstError: string }) {
  const [error, setError] = useState(firstError);
  const [enrolling, setEnrolling] = useState("");
  const logIn = async (fields: Fields) => {
    const answer = await start<PasswordSession>("POST", urls.logins.password, { ...fields, browser: browserId() });
    if (answer.needs_second_factor) setEnrolling(String(fields.name));
    else enter(answer);
  };
  return (
    <Card title="Log in to lxd-node">
      {error && <Notice kind="bad">{error}</Notice>}
      {!error && session.get() && (
        <Notice kind="info">
          Your login has expired or was revoked. A login also ends when nobody uses it for a while.
        </Notice>
      )}
      {server.auth_methods.includes("oidc") && (
        <button onClick={() => beginSingleSignOn().catch((cause) => setError(messageOf(cause)))}>
          <Building2 /> Log in with single sign-on
        </button>
      )}
      <Form submit="Log in" run={logIn}>
        <Input label="Name" name="name" autoComplete="username" autoCapitalize="none" required />
        <Input label="Password" name="password" type="password" autoComplete="current-password" required />
        {enrolling ? (
          <>
            <Notice kind="info">Your account needs a second factor from now on.</Notice>
            <NewSecondFactor name={enrolling} />
          </>
        ) : (
          <Input label="Code" help="From your app, if you have one, or a recovery code" {...CODE} />
        )}
      </Form>
      <footer className="muted">
        No account? Ask an administrator for an invitation, or run <code>lxd-node ui</code> on any member.
      </footer>
    </Card>
  );
}

function CurrentUser({ server }: { server: Server }) {
  if (server.auth !== "trusted") return null;
  return (
    <Notice kind="warn">
      You are logged in as {server.auth_user_name}. If you continue, that login ends in all tabs.
    </Notice>
  );
}

export function Invitation({ server, token }: { server: Server; token: string }) {
  const [info, setInfo] = useState<InvitationInfo>();
  const [error, setError] = useState("");
  const [wantsCode, setWantsCode] = useState(false);
  useEffect(() => {
    start<InvitationInfo>("POST", urls.invitations.show, { token }).then(setInfo, (cause) =>
      setError(messageOf(cause)),
    );
  }, [token]);
  const accept = async ({ password, repeated, totp_key, code }: Fields) => {
    if (password !== repeated) throw new Error("The passwords differ");
    const body = { token, password, totp_key, code, browser: browserId() };
    enter(await start<PasswordSession>("POST", urls.invitations.accept, body));
  };
  return (
    <Card title="Set up your account">
      {error && (
        <>
          <Notice kind="bad">{error}</Notice>
          <a href="/ui/">Go to the start page</a>
        </>
      )}
      {info && (
        <Form submit="Save and log in" run={accept}>
          <CurrentUser server={server} />
          <Input label="Name" value={info.name} autoComplete="username" readOnly />
          <NewPassword label="Password" minLength={info.min_password_length} />
          {!info.needs_second_factor && (
            <Check label="Also ask for a code from an app" onChange={(event) => setWantsCode(event.target.checked)} />
          )}
          {(info.needs_second_factor || wantsCode) && <NewSecondFactor name={info.name} />}
        </Form>
      )}
    </Card>
  );
}

export function ReplaceLogin({ server, logIn }: { server: Server; logIn: () => Promise<void> }) {
  return (
    <Card title="Log in with this link?">
      <CurrentUser server={server} />
      <p>Continue only if the link is your own. Otherwise you would work in the account of whoever made it.</p>
      <Form submit="Use the link" run={logIn}>
        <a href={location.pathname + location.search}>Stay logged in as {server.auth_user_name}</a>
      </Form>
    </Card>
  );
}
