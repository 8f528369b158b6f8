/** The pages of identities: accounts, users of single sign-on, and client certificates. */

import {
  Ban,
  Building2,
  CircleHelp,
  FileKey,
  LockOpen,
  RotateCcw,
  UserRound,
  UserRoundPlus,
  Users,
} from "lucide-react";
import { Link, useNavigate } from "react-router-dom";
import { call, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { AuthIdentity, Explanation, NewInvitation } from "../api/types";
import * as urls from "../api/urls";
import { Editor } from "../components/Editor";
import { Menu } from "../components/Menu";
import { Table } from "../components/Table";
import { Action, Delete, DialogAction, type Values } from "../components/actions";
import { Badge, Copyable, Empty, Facts, Input, Load, Notice, Page, Section, TextArea } from "../components/basics";
import { useNames, useScope } from "../context";
import * as format from "../format";
import "./accounts.css";
import { GroupChoice, PermissionFields, permissionOf } from "./groups";
import { GrantRole, Grants, RoleFields, TO_GRANT, nameOf, referenceOf, roleOf, takesGroups } from "./roles";

const ICONS = { password: UserRound, oidc: Building2, tls: FileKey };
const urlOf = ({ authentication_method: method, id }: AuthIdentity) => urls.identities.all + path`/${method}/${id}`;
const typeOf = (identity: AuthIdentity) =>
  identity.type.replace("OIDC client", "Single sign-on").replace("Account (pending)", "Account (invited)");

function secondFactorOf(identity: AuthIdentity): string {
  if (identity.type !== "Account") return "";
  return identity.has_second_factor ? "On" : "Off";
}

function Name({ identity }: { identity: AuthIdentity }) {
  const { link } = useScope();
  const Icon = ICONS[identity.authentication_method as keyof typeof ICONS];
  return (
    <span className="with-icon">
      <Icon />
      <Link to={link(`/identities/${referenceOf(identity)}`)}>{nameOf(identity)}</Link>
      {identity.blocked && <Badge>Blocked</Badge>}
    </span>
  );
}

export function Identities() {
  const { onServer } = useScope();
  return (
    <Section
      title="Identities"
      actions={
        <>
          {onServer("can_create_identities") && <CreateIdentity />}
          <Invite />
        </>
      }
    >
      <Load from={useApi<AuthIdentity[]>(urls.identities.expanded)}>
        {(rows) => (
          <Table
            label="identities"
            rows={rows}
            id={referenceOf}
            searchable
            empty={
              <Empty title="No identities yet" icon={Users}>
                Invite a person, or set up single sign-on.
              </Empty>
            }
            columns={[
              {
                title: "Name",
                text: nameOf,
                render: (row) => <Name identity={row} />,
              },
              { title: "Type", text: typeOf },
              { title: "Second factor", text: secondFactorOf, minor: true },
              { title: "Groups", text: (row) => row.groups.join(", "), minor: true },
              ...(rows.some((row) => row.identity_provider_groups.length)
                ? [
                    {
                      title: "Provider's groups",
                      text: (row: AuthIdentity) => row.identity_provider_groups.join(", "),
                      minor: true,
                    },
                  ]
                : []),
            ]}
            actions={(row) => (
              <Menu name={`More actions for ${nameOf(row)}`}>
                <Actions identity={row} />
              </Menu>
            )}
          />
        )}
      </Load>
    </Section>
  );
}

function showInvitation({ name, path, fingerprint, expires_at, warnings }: NewInvitation) {
  const text = `${location.origin}${path}\n\nIf your browser warns about the certificate, check its SHA-256 fingerprint:\n${fingerprint}`;
  return (
    <>
      {warnings.map((warning) => (
        <Notice key={warning} kind="warn">
          {warning}
        </Notice>
      ))}
      <Copyable label={`Send this to ${name}`} text={text} rows={7} />
      <p className="muted">The link works once, until {format.time(expires_at)}. It is not shown again.</p>
    </>
  );
}

/** The button that invites a person to an account. `role` is the TYPE/ROLE that it suggests. */
export function Invite({ role = "server/viewer" }: { role?: string }) {
  if (!useScope().onServer(...TO_GRANT)) return null;
  const invite = ({ text }: Values) => call("POST", urls.invitations.all, { name: text("name"), ...roleOf(text) });
  return (
    <DialogAction
      label="Invite a person"
      icon={UserRoundPlus}
      submit="Invite"
      kind="primary"
      title="Invite a person"
      run={invite}
      result={showInvitation}
    >
      <Input label="Name" name="name" required help="The name for logging in, such as alice or an email address" />
      <RoleFields initial={role} />
    </DialogAction>
  );
}

function CreateIdentity() {
  const create = ({ text }: Values) =>
    call("POST", urls.identities.tls, {
      name: text("name"),
      certificate: text("certificate"),
      token: !text("certificate"),
    });
  const show = (token: { secret?: string } | null) =>
    token?.secret ? (
      <Copyable
        label="Run this on the client. It works once."
        text={`lxc remote add lxd-node ${format.token(token)}`}
      />
    ) : (
      <p>The certificate is trusted. Now grant it a role.</p>
    );
  return (
    <DialogAction
      label="Create TLS identity"
      icon={FileKey}
      submit="Create"
      title="Create a TLS identity"
      run={create}
      result={show}
    >
      <Input label="Name" name="name" required help="The identity has no access until you grant it a role" />
      <TextArea
        label="Certificate"
        name="certificate"
        rows={4}
        help="In PEM format. If empty, you get a token for the client instead"
      />
    </DialogAction>
  );
}

export function IdentityDetail() {
  const [method, id] = useNames();
  const { onServer } = useScope();
  const url = urls.identities.all + path`/${method}/${id}`;
  const loaded = useApi<AuthIdentity>(url);
  return (
    <Page
      title={loaded.data ? nameOf(loaded.data) : id.slice(0, 12)}
      parent={["Identities", "/access/identities"]}
      badge={loaded.data?.blocked && <Badge>Blocked</Badge>}
      actions={
        loaded.data && (
          <Menu>
            <Actions identity={loaded.data} />
          </Menu>
        )
      }
    >
      <Load from={loaded}>
        {(identity) => (
          <>
            <Facts
              items={[
                ["Type", typeOf(identity)],
                ["Name", identity.name],
                ["ID", <code>{identity.id}</code>],
                ["Second factor", secondFactorOf(identity)],
                ["Issuer", identity.issuer],
                ["Subject", identity.subject],
                ["Provider's groups", identity.identity_provider_groups.join(", ")],
              ]}
            />
            {takesGroups(identity) && onServer("can_view_groups") && (
              <Section title="Roles" actions={<GrantRole identity={identity} />}>
                <Grants identity={identity} />
              </Section>
            )}
            {takesGroups(identity) && (
              <Section title="Membership">
                <Editor url={url} fields={["groups"]} readOnly={!onServer("can_edit_identities")}>
                  {(value, change) => <GroupChoice value={value.groups} onChange={(groups) => change({ groups })} />}
                </Editor>
              </Section>
            )}
          </>
        )}
      </Load>
    </Page>
  );
}

function Actions({ identity }: { identity: AuthIdentity }) {
  const url = urlOf(identity);
  const { link, onServer } = useScope();
  const navigate = useNavigate();
  const name = nameOf(identity);
  const isPerson = identity.authentication_method === "oidc";
  const isAccount = identity.authentication_method === "password";
  const reset = () => call("POST", urls.invitations.all, { name: identity.id, reset: true });
  const toggle = () => call("PATCH", url, { blocked: !identity.blocked });
  const remove = async () => {
    await call("DELETE", url);
    navigate(link("/access/identities"));
  };
  const block = identity.blocked ? (
    <Action label="Unblock" icon={LockOpen} done={`Unblocked ${name}`} run={toggle} />
  ) : (
    <DialogAction label="Block" icon={Ban} kind="danger" title={`Block ${name}?`} done={`Blocked ${name}`} run={toggle}>
      <p>All access ends at once, regardless of the identity's groups. Open terminals are closed.</p>
    </DialogAction>
  );
  return (
    <>
      {onServer("can_view_groups") && <Explain identity={identity} />}
      {isAccount && onServer(...TO_GRANT) && (
        <DialogAction
          label="Reset"
          icon={RotateCcw}
          kind="danger"
          title={`Reset the account ${name}?`}
          run={reset}
          result={showInvitation}
        >
          <p>
            The account's password and second factor are deleted, and its logins end. You get a new invitation link to
            send. The account keeps its roles.
          </p>
        </DialogAction>
      )}
      {onServer("can_edit_identities") && (isAccount || !identity.type.endsWith("(pending)")) && block}
      {onServer("can_delete_identities") && !(identity.blocked && isPerson) && (
        <Delete noun="identity" name={name} run={remove}>
          {isPerson
            ? "The person can log in again, with the roles of the provider's groups. To prevent that, block the identity instead."
            : "The identity loses all access."}
        </Delete>
      )}
    </>
  );
}

function Explain({ identity }: { identity: AuthIdentity }) {
  const explain = (values: Values) => {
    const { url, entitlement } = permissionOf(values);
    return call("GET", query(urls.identities.explain, { identity: referenceOf(identity), url, entitlement }));
  };
  const show = ({ allowed, reasons }: Explanation) => (
    <>
      <strong>{allowed ? "Allowed" : "Denied"}</strong>
      {reasons.map((reason) => (
        <p key={reason}>{reason}</p>
      ))}
    </>
  );
  return (
    <DialogAction
      label="Explain access"
      icon={CircleHelp}
      submit="Explain"
      title={`May ${nameOf(identity)} do this?`}
      run={explain}
      result={show}
    >
      <PermissionFields />
    </DialogAction>
  );
}
