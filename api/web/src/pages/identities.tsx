/** The pages of identities: users of single sign-on, and client certificates. */

import { Link, useNavigate } from "react-router-dom";
import { call, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { AuthIdentity, Explanation } from "../api/types";
import * as urls from "../api/urls";
import { Editor } from "../components/Editor";
import { Table } from "../components/Table";
import { Action, Delete, DialogAction, type Values } from "../components/actions";
import { Badge, Copyable, Empty, Facts, Input, Load, Page, Section, TextArea } from "../components/basics";
import { useNames, useScope } from "../context";
import * as format from "../format";
import { GroupChoice, PermissionFields, permissionOf } from "./groups";
import { GrantRole, Grants, nameOf, referenceOf, takesGroups } from "./roles";

export function Identities() {
  const { link, onServer } = useScope();
  return (
    <Section title="Identities" actions={onServer("can_create_identities") && <CreateIdentity />}>
      <Load from={useApi<AuthIdentity[]>(urls.identities.expanded)}>
        {(rows) => (
          <Table
            label="identities"
            rows={rows}
            id={referenceOf}
            searchable
            empty={<Empty title="No identities yet">A person appears here after the first single sign-on.</Empty>}
            columns={[
              {
                title: "Name",
                text: nameOf,
                render: (row) => (
                  <>
                    <Link to={link(`/identities/${referenceOf(row)}`)}>{nameOf(row)}</Link>{" "}
                    {row.blocked && <Badge>Blocked</Badge>}
                  </>
                ),
              },
              { title: "Type", text: (row) => row.type },
              { title: "Groups", text: (row) => row.groups.join(", "), minor: true },
              { title: "Provider's groups", text: (row) => row.identity_provider_groups.join(", "), minor: true },
            ]}
          />
        )}
      </Load>
    </Section>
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
    <DialogAction label="Create TLS identity" submit="Create" title="Create a TLS identity" run={create} result={show}>
      <Input label="Name" name="name" required help="It has no access until you grant it a role" />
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
      actions={loaded.data && <Actions identity={loaded.data} url={url} />}
    >
      <Load from={loaded}>
        {(identity) => (
          <>
            <Facts
              items={[
                ["Type", identity.type],
                ["Name", identity.name],
                ["ID", <code>{identity.id}</code>],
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

function Actions({ identity, url }: { identity: AuthIdentity; url: string }) {
  const { link, onServer } = useScope();
  const navigate = useNavigate();
  const name = nameOf(identity);
  const isPerson = identity.authentication_method === "oidc";
  const toggle = () => call("PATCH", url, { blocked: !identity.blocked });
  const remove = async () => {
    await call("DELETE", url);
    navigate(link("/access/identities"));
  };
  const block = identity.blocked ? (
    <Action label="Unblock" done={`Unblocked ${name}`} run={toggle} />
  ) : (
    <DialogAction label="Block" kind="danger" title={`Block ${name}?`} done={`Blocked ${name}`} run={toggle}>
      <p>All access ends at once, whatever the groups are. Open terminals are closed.</p>
    </DialogAction>
  );
  return (
    <>
      {onServer("can_view_groups") && <Explain identity={identity} />}
      {onServer("can_edit_identities") && !identity.type.endsWith("(pending)") && block}
      {onServer("can_delete_identities") && !(identity.blocked && isPerson) && (
        <Delete noun="identity" name={name} run={remove}>
          {isPerson
            ? "The person can log in again, with the roles of the provider's groups. To prevent that, block the identity instead."
            : "Its client loses all access."}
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
      submit="Explain"
      title={`May ${nameOf(identity)} do this?`}
      run={explain}
      result={show}
    >
      <PermissionFields />
    </DialogAction>
  );
}
