/** The page on which people manage their own credentials and logins. */

import { KeyRound, LifeBuoy, LogOut, type LucideIcon, Monitor, ShieldCheck, ShieldOff, Smartphone } from "lucide-react";
import type { ReactNode } from "react";
import { call } from "../api/client";
import { useApi } from "../api/live";
import type { CurrentIdentity, Login } from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { CODE } from "../components/Safeguards";
import { Table } from "../components/Table";
import { Action, DialogAction, type Values } from "../components/actions";
import { Ago, Copyable, Empty, Input, Load, Notice, Page, Section } from "../components/basics";
import * as format from "../format";
import "./accounts.css";
import { NewPassword, NewSecondFactor } from "./login";
import { nameOf } from "./roles";

const FEW_RECOVERY_CODES = 3;
/** Why someone has no password here, by authentication method. */
const WITHOUT_PASSWORD: Record<string, string> = {
  oidc: "You log in with single sign-on. Change your password and second factor at your identity provider.",
  tls: "You are identified by a client certificate, so you have no password here. An administrator can replace or remove the certificate.",
};
const WITH_LINK =
  "You have logged in with a link, so you have no password here. To get a password, invite yourself under Access.";

export function Account() {
  const loaded = useApi<CurrentIdentity>(urls.identities.current);
  const user = loaded.data;
  const groups = user?.access.admin ? "an administrator" : user?.effective_groups.join(", ");
  return (
    <Page title="Account" subtitle={user && `Logged in as ${nameOf(user)}${groups ? ` (${groups})` : ""}`}>
      <Load from={loaded}>
        {(identity) => (
          <>
            <Section title="How you log in">
              {identity.authentication_method === "password" ? (
                <Credentials user={identity} />
              ) : (
                <Notice kind="info">{WITHOUT_PASSWORD[identity.authentication_method] ?? WITH_LINK}</Notice>
              )}
            </Section>
            <Logins />
          </>
        )}
      </Load>
    </Page>
  );
}

interface RowProps {
  icon: LucideIcon;
  title: string;
  state?: [tone: "good" | "warn", text: string];
  text: string;
  children: ReactNode;
}

function Row({ icon: Icon, title, state, text, children }: RowProps) {
  return (
    <div className="credential">
      <Icon />
      <div>
        <div className="row">
          <strong>{title}</strong>
          {state && <span className={`badge ${state[0]}`}>{state[1]}</span>}
        </div>
        <p className="muted">{text}</p>
      </div>
      <div className="row">{children}</div>
    </div>
  );
}

/** Passwords are taken from the form as they are, because `text` would trim them. */
const proofOf = ({ form, text }: Values) => ({ password: form.get("current"), code: text("code") });

function Credentials({ user }: { user: CurrentIdentity }) {
  const hasFactor = user.has_second_factor;
  const left = user.recovery_codes;
  const proof = (
    <>
      <input hidden readOnly autoComplete="username" value={user.name} />
      <Input label="Current password" name="current" type="password" autoComplete="current-password" required />
      {hasFactor && <Input label="Current code" help="From your app, or a recovery code" required {...CODE} />}
    </>
  );
  const changePassword = async (values: Values) => {
    const password = values.form.get("password");
    if (password !== values.form.get("repeated")) throw new Error("The new passwords differ");
    await call("POST", urls.account.password, { ...proofOf(values), new_password: password });
  };
  const setFactor = (values: Values) =>
    call("POST", urls.account.secondFactor, {
      ...proofOf(values),
      totp_key: values.text("totp_key"),
      new_code: values.text("new_code"),
    });
  const showCodes = ({ codes }: { codes: string[] }) => (
    <>
      <Notice kind="warn">Keep these codes apart from your phone and your password. They are not shown again.</Notice>
      <Copyable label="Recovery codes" text={codes.join("\n")} rows={codes.length} />
    </>
  );
  return (
    <div className="card divided">
      <Row icon={KeyRound} title="Password" text="Changing the password ends your other logins.">
        <DialogAction
          label="Change password"
          title="Change your password"
          done="Changed your password"
          run={changePassword}
        >
          {proof}
          <NewPassword label="New password" />
        </DialogAction>
      </Row>
      <Row
        icon={Smartphone}
        title="Second factor"
        state={hasFactor ? ["good", "On"] : ["warn", "Off"]}
        text={`A code from an authenticator app protects you if your password is stolen.${user.needs_second_factor ? " Your account must have one." : ""}`}
      >
        <DialogAction
          label={hasFactor ? "Replace" : "Set up"}
          name={`${hasFactor ? "Replace" : "Set up"} the second factor`}
          submit="Save"
          icon={hasFactor ? undefined : ShieldCheck}
          kind={hasFactor ? undefined : "primary"}
          title="Set up an authenticator app"
          done="Saved your second factor"
          run={setFactor}
        >
          {proof}
          <NewSecondFactor name={user.name} field="new_code" />
        </DialogAction>
        {hasFactor && !user.needs_second_factor && (
          <Menu name="More actions for the second factor">
            <DialogAction
              label="Remove"
              icon={ShieldOff}
              kind="danger"
              title="Remove your second factor?"
              done="Removed your second factor"
              run={setFactor}
            >
              <p>Your password alone will then log you in. Your recovery codes are deleted.</p>
              {proof}
            </DialogAction>
          </Menu>
        )}
      </Row>
      {hasFactor && (
        <Row
          icon={LifeBuoy}
          title="Recovery codes"
          state={[left > FEW_RECOVERY_CODES ? "good" : "warn", left ? `${left} left` : "None"]}
          text="If you lose your phone, each recovery code works once instead of a code from the app."
        >
          <DialogAction
            label="Create codes"
            title="Create recovery codes"
            run={(values) => call("POST", urls.account.recoveryCodes, proofOf(values))}
            result={showCodes}
          >
            {left > 0 && <p>Your earlier recovery codes will stop working.</p>}
            {proof}
          </DialogAction>
        </Row>
      )}
    </div>
  );
}

function Logins() {
  const loaded = useApi<Login[]>(urls.logins.own);
  const others = loaded.data?.filter((login) => !login.current) ?? [];
  const end = (login: Login) => call("DELETE", urls.logins.one(login.id));
  const endOthers = (
    <DialogAction
      label="End other logins"
      icon={LogOut}
      kind="danger"
      title={`End ${format.count(others.length, "other login")}?`}
      done="Ended your other logins"
      run={() => Promise.all(others.map(end))}
    >
      <p>Those browsers are logged out, and their terminals are closed. Your unused login links stop working.</p>
    </DialogAction>
  );
  const describe = (login: Login) =>
    login.current ? "This browser" : login.redeemed ? "Another browser" : "Unused link";
  return (
    <Section title="Your logins" actions={others.length > 0 && endOthers}>
      <Load from={loaded}>
        {(logins) => (
          <Table
            label="logins"
            rows={logins.toReversed()}
            id={(login) => login.id}
            empty={
              <Empty title="No logins" icon={Monitor}>
                This browser presents your certificate, so it needs no login.
              </Empty>
            }
            columns={[
              {
                title: "Login",
                render: (login) => (login.current ? <strong>{describe(login)}</strong> : describe(login)),
              },
              { title: "From", text: (login) => login.address.replace(/:\d+$/, "") || "A login link" },
              { title: "Started", render: (login) => <Ago time={login.created_at} /> },
              { title: "Ends at the latest", text: (login) => format.time(login.expires_at), minor: true },
            ]}
            actions={(login) =>
              !login.current && (
                <Action
                  label="End"
                  name={`End the login of ${format.time(login.created_at)}`}
                  done="Ended the login"
                  run={() => end(login)}
                />
              )
            }
          />
        )}
      </Load>
    </Section>
  );
}
