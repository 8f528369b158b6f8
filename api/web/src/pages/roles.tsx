/** The common roles: who has them, and the form that grants one. */

import { ShieldCheck, ShieldMinus, ShieldPlus } from "lucide-react";
import { useState } from "react";
import { Link } from "react-router-dom";
import { call, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { AuthIdentity, Grant, Named, Role } from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { Table } from "../components/Table";
import { DialogAction, type Values, notify } from "../components/actions";
import { Empty, Input, Load, Select } from "../components/basics";
import { useScope } from "../context";

const PROVIDER_GROUP = "provider-group";
/** Granting or revoking a role needs all entitlements of a permission manager. */
export const TO_GRANT = ["view", "create", "edit", "delete"]
  .flatMap((verb) => ["identities", "groups", "identity_provider_groups"].map((kind) => `can_${verb}_${kind}`))
  .concat("can_view_permissions");

export const referenceOf = (identity: AuthIdentity) => `${identity.authentication_method}/${identity.id}`;
export const nameOf = (identity: AuthIdentity) =>
  identity.email || identity.name || identity.subject || identity.id.slice(0, 12);
/** Return whether the identity's name is self-chosen at the identity provider, and so proves nothing. */
const isSelfNamed = (identity: AuthIdentity) => identity.authentication_method === "oidc" && !identity.email;
/** Return whether groups apply to an identity. An unrestricted certificate is an administrator without any group. */
export const takesGroups = (identity: AuthIdentity) => !identity.type.endsWith("(unrestricted)");

/** The fields `project` and `instance`, as far as an entity of this type needs them. */
export function EntityFields({ type }: { type: string }) {
  const { project: selected, onProject, onServer } = useScope();
  const [project, setProject] = useState(selected);
  const projects = useApi<Named[]>(urls.projects.expanded).data?.map((project) => project.name) ?? [];
  const isListed = type === "instance" && projects.includes(project) && onProject("can_view_instances", project);
  const instances = useApi<string[]>(isListed ? query(urls.instances.all, { project }) : null).data ?? [];
  const names = instances.map((url) => decodeURIComponent(url.split("?")[0].split("/").at(-1)!));
  const onChange = (event: { target: { value: string } }) => setProject(event.target.value);
  const field = { label: "Project", name: "project", required: true, value: project, onChange };
  // A permission manager may not be allowed to list the projects and instances.
  const seesAll = onServer("can_view_projects");
  if (type === "server") return null;
  return (
    <>
      {seesAll ? <Select {...field} options={projects} /> : <Input {...field} />}
      {isListed && <Select label="Instance" name="instance" required options={names} />}
      {type === "instance" && !isListed && <Input label="Instance" name="instance" required />}
    </>
  );
}

export const roleOf = (text: Values["text"]) => ({
  role: text("role").split("/")[1],
  project: text("project"),
  instance: text("instance"),
});

async function send(url: string, body: object): Promise<void> {
  const { warnings } = await call<{ warnings: string[] }>("POST", url, body);
  warnings.forEach((warning) => notify("warn", warning));
}

/** The button that grants a role, to `identity` or to whom the user chooses. */
export function GrantRole({ identity }: { identity?: AuthIdentity }) {
  if (!useScope().onServer(...TO_GRANT)) return null;
  const grant = ({ text }: Values) =>
    send(urls.grants.all, {
      ...roleOf(text),
      ...(text("who") === PROVIDER_GROUP ? { provider_group: text("group") } : { identity: text("who") }),
    });
  return (
    <DialogAction
      label="Grant a role"
      icon={ShieldPlus}
      submit="Grant"
      kind="primary"
      title="Grant a role"
      done="Granted the role"
      run={grant}
    >
      <GrantFields initial={identity ? referenceOf(identity) : ""} />
    </DialogAction>
  );
}

function GrantFields({ initial }: { initial: string }) {
  const identities = useApi<AuthIdentity[]>(urls.identities.expanded).data ?? [];
  const [who, setWho] = useState(initial);
  // Users choose their own names, so the ID tells namesakes apart.
  const people = identities
    .filter(takesGroups)
    .map((person): [string, string] => [
      referenceOf(person),
      `${nameOf(person)} (${isSelfNamed(person) ? "unverified name, " : ""}${person.authentication_method}/${person.id.slice(0, 12)})`,
    ])
    .sort((a, b) => a[1].localeCompare(b[1]));
  return (
    <>
      <Select
        label="To"
        name="who"
        required
        help="A user of single sign-on is listed after logging in once"
        options={[["", "Choose…"], [PROVIDER_GROUP, "A group of the identity provider…"], ...people]}
        value={who}
        onChange={(event) => setWho(event.target.value)}
      />
      {who === PROVIDER_GROUP && (
        <Input label="Provider's group" name="group" required help="Exactly as in the provider's tokens" />
      )}
      <RoleFields initial="project/viewer" />
    </>
  );
}

/** The fields that `roleOf` reads. `initial` is TYPE/ROLE. */
export function RoleFields({ initial }: { initial: string }) {
  const roles = useApi<Role[]>(urls.grants.roles).data ?? [];
  const [chosen, choose] = useState(initial);
  const keyOf = (role: Role) => `${role.entity_type}/${role.name}`;
  return (
    <>
      <Select
        label="Role"
        name="role"
        required
        help={roles.find((role) => keyOf(role) === chosen)?.description}
        options={roles.map((role) => [keyOf(role), role.title])}
        value={chosen}
        onChange={(event) => choose(event.target.value)}
      />
      <EntityFields type={chosen.split("/")[0]} />
    </>
  );
}

/** The table of granted roles: all, or those that reach one identity. */
export function Grants({ identity }: { identity?: AuthIdentity }) {
  const { link, onServer } = useScope();
  const isShown = (row: Grant) =>
    !identity ||
    row.identity === referenceOf(identity) ||
    identity.identity_provider_groups.includes(row.provider_group);
  const holder = (row: Grant) => (row.identity ? row.name : `Provider's group ${row.name}`);
  const revoke = ({ name, description, group: _group, ...grant }: Grant) => (
    <DialogAction
      label="Revoke"
      icon={ShieldMinus}
      kind="danger"
      title={`Revoke ${description} from ${name}?`}
      done="Revoked the role"
      run={() => send(urls.grants.revoke, grant)}
    >
      <p>This takes effect at once, and closes open terminals.</p>
    </DialogAction>
  );
  return (
    <Load from={useApi<Grant[]>(urls.grants.all)}>
      {(rows) => (
        <Table
          label="roles"
          rows={rows.filter(isShown)}
          id={(row) => JSON.stringify(row)}
          searchable={!identity}
          empty={
            <Empty title="No role has been granted" icon={ShieldCheck}>
              {!identity && "A new user has no access until you grant a role."}
            </Empty>
          }
          columns={[
            {
              title: "Who",
              text: holder,
              render: (row) =>
                row.identity ? <Link to={link(`/identities/${row.identity}`)}>{row.name}</Link> : holder(row),
            },
            { title: "Role", text: (row) => row.description[0].toUpperCase() + row.description.slice(1) },
          ]}
          actions={(row) =>
            row.group ? (
              <Link to={link(path`/groups/${row.group}`)}>Through group {row.group}</Link>
            ) : (
              onServer(...TO_GRANT) && (
                <Menu name={`More actions for ${row.name} as ${row.description}`}>{revoke(row)}</Menu>
              )
            )
          }
        />
      )}
    </Load>
  );
}
