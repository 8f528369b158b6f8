/** The pages of groups, which hold the permissions, and of the identity provider's groups that map to them. */

import { Building2, Pencil, Plus, Trash2, Users } from "lucide-react";
import { useState } from "react";
import { Link, useNavigate } from "react-router-dom";
import { call, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { AuthIdentity, Group, Metadata, Permission, ProviderGroup } from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { Table } from "../components/Table";
import { Delete, DialogAction, type Values } from "../components/actions";
import { Check, Empty, Facts, Input, ListInput, Load, Page, Section, Select } from "../components/basics";
import { useNames, useScope } from "../context";
import { Create } from "./resource";
import { EntityFields, nameOf } from "./roles";

/** The fields that name an entitlement and its object. */
export function PermissionFields() {
  const entities = useApi<Metadata>(urls.server.configurationKeys).data?.entities ?? {};
  const [type, setType] = useState("project");
  const [name, setName] = useState("");
  const entitlements = entities[type]?.entitlements ?? [];
  const chosen = entitlements.find((entitlement) => entitlement.name === name);
  return (
    <>
      <Select
        label="On"
        name="type"
        options={Object.keys(entities)}
        value={type}
        onChange={(event) => setType(event.target.value)}
      />
      <EntityFields type={type} />
      <Select
        label="Entitlement"
        name="entitlement"
        required
        help={chosen?.description.replaceAll("`", "")}
        options={[["", "Choose…"], ...entitlements.map((entitlement) => entitlement.name)]}
        value={chosen?.name ?? ""}
        onChange={(event) => setName(event.target.value)}
      />
    </>
  );
}

/** Return the permission that the values of `PermissionFields` name. */
export function permissionOf({ text }: Values): Permission {
  const project = text("project");
  const parent = project ? urls.projects.one(project) : urls.server.root;
  const url = text("instance") ? query(urls.instances.one(text("instance")), { project }) : parent;
  return { entity_type: text("type"), url, entitlement: text("entitlement") };
}

function describe({ entity_type, url, entitlement }: Permission): string {
  if (entity_type === "server") return `${entitlement} on the server`;
  const { pathname, searchParams } = new URL(url, location.origin);
  const object = `${entitlement} on ${entity_type} ${decodeURIComponent(pathname.split("/").at(-1)!)}`;
  return entity_type === "instance" ? `${object} in project ${searchParams.get("project")}` : object;
}

export function GroupChoice({ value, onChange }: { value: unknown; onChange: (names: string[]) => void }) {
  const mayList = useScope().onServer("can_view_groups");
  const groups = useApi<Group[]>(mayList ? urls.groups.expanded : null).data;
  const chosen: string[] = Array.isArray(value) ? value : [];
  if (!mayList) return <ListInput label="Groups" value={value} onChange={onChange} />;
  return (
    <fieldset className="plain">
      <legend>Groups</legend>
      <div className="row">
        {groups?.length === 0 && <span className="muted">There are none yet.</span>}
        {groups?.map(({ name }) => (
          <Check
            key={name}
            label={name}
            checked={chosen.includes(name)}
            onChange={({ target }) =>
              onChange(target.checked ? [...chosen, name] : chosen.filter((group) => group !== name))
            }
          />
        ))}
      </div>
    </fieldset>
  );
}

export function Groups() {
  const { link, onServer } = useScope();
  const create = <Create noun="group" run={(body) => call("POST", urls.groups.all, body)} />;
  return (
    <Section title="Groups" actions={onServer("can_create_groups") && create}>
      <Load from={useApi<Group[]>(urls.groups.expanded)}>
        {(rows) => (
          <Table
            label="groups"
            rows={rows}
            id={(row) => row.name}
            searchable
            empty={
              <Empty title="No groups yet" icon={Users}>
                A group gives its members any set of permissions.
              </Empty>
            }
            columns={[
              {
                title: "Name",
                text: (row) => row.name,
                render: (row) => <Link to={link(path`/groups/${row.name}`)}>{row.name}</Link>,
              },
              { title: "Permissions", text: (row) => row.permissions.map(describe).join(", ") },
              { title: "Identities", text: (row) => String(Object.values(row.identities).flat().length), minor: true },
              { title: "Provider's groups", text: (row) => row.identity_provider_groups.join(", "), minor: true },
            ]}
            actions={(row) =>
              onServer("can_delete_groups") && (
                <Menu name={`More actions for ${row.name}`}>
                  <Delete noun="group" name={row.name} run={() => call("DELETE", urls.groups.one(row.name))}>
                    The group's members lose its permissions.
                  </Delete>
                </Menu>
              )
            }
          />
        )}
      </Load>
    </Section>
  );
}

export function GroupDetail() {
  const [name] = useNames();
  const { link, onServer } = useScope();
  const navigate = useNavigate();
  const url = urls.groups.one(name);
  const loaded = useApi<Group>(url);
  const identities = useApi<AuthIdentity[]>(urls.identities.expanded).data ?? [];
  const members = identities.filter((identity) => identity.groups.includes(name)).map(nameOf);
  const mayEdit = onServer("can_edit_groups");
  const remove = async () => {
    await call("DELETE", url);
    navigate(link("/access/groups"));
  };
  const add = (
    <DialogAction
      label="Add permission"
      icon={Plus}
      submit="Add"
      kind="primary"
      title="Add a permission"
      run={(values) => call("PATCH", url, { permissions: [permissionOf(values)] })}
    >
      <PermissionFields />
    </DialogAction>
  );
  return (
    <Page
      title={name}
      parent={["Groups", "/access/groups"]}
      actions={
        loaded.data &&
        onServer("can_delete_groups") && (
          <Delete noun="group" name={name} run={remove}>
            The group's members lose its permissions.
          </Delete>
        )
      }
    >
      <Load from={loaded}>
        {({ description, permissions, identity_provider_groups }) => (
          <>
            <Facts
              items={[
                ["Description", description],
                [
                  "Identities",
                  onServer("can_view_identities") &&
                    (members.join(", ") || "None. To add an identity, open the identity's page"),
                ],
                ["Provider's groups", identity_provider_groups.join(", ") || "None"],
              ]}
            />
            <Section title="Permissions" actions={mayEdit && add}>
              <Table
                label="permissions"
                rows={permissions}
                id={describe}
                empty={<Empty title="This group grants nothing" />}
                columns={[{ title: "Permission", text: describe }]}
                actions={(row) =>
                  mayEdit && (
                    <DialogAction
                      label="Remove"
                      icon={Trash2}
                      name={`Remove ${describe(row)}`}
                      kind="danger"
                      title={`Remove ${describe(row)}?`}
                      run={() =>
                        call(
                          "PUT",
                          url,
                          { description, permissions: permissions.filter((permission) => permission !== row) },
                          loaded.etag,
                        )
                      }
                    >
                      <p>This takes effect at once, and closes open terminals.</p>
                    </DialogAction>
                  )
                }
              />
            </Section>
          </>
        )}
      </Load>
    </Page>
  );
}

export function ProviderGroups() {
  const { onServer } = useScope();
  const may = (verb: string) => onServer(`can_${verb}_identity_provider_groups`);
  return (
    <Section title="Groups of the identity provider" actions={may("create") && <Mapping />}>
      <Load from={useApi<ProviderGroup[]>(urls.providerGroups.expanded)}>
        {(rows) => (
          <Table
            label="mappings"
            rows={rows}
            id={(row) => row.name}
            searchable
            empty={
              <Empty title="No mappings yet" icon={Building2}>
                A mapping gives everyone in a group of the identity provider the permissions of groups here. Mappings
                need <code>oidc.groups.claim</code>.
              </Empty>
            }
            columns={[
              { title: "Name", text: (row) => row.name },
              { title: "Maps to", text: (row) => row.groups.join(", ") },
            ]}
            actions={(row) => (
              <Menu name={`More actions for ${row.name}`}>
                {may("edit") && <Mapping existing={row} />}
                {may("delete") && (
                  <Delete
                    noun="mapping"
                    name={row.name}
                    run={async () => call("DELETE", urls.providerGroups.one(row.name))}
                  />
                )}
              </Menu>
            )}
          />
        )}
      </Load>
    </Section>
  );
}

function Mapping({ existing }: { existing?: ProviderGroup }) {
  const save = ({ text, form }: Values) => {
    const groups = form.getAll("groups");
    if (existing) return call("PUT", urls.providerGroups.one(existing.name), { groups });
    return call("POST", urls.providerGroups.all, { name: text("name"), groups });
  };
  return (
    <DialogAction
      label={existing ? "Edit" : "Map a group"}
      icon={existing ? Pencil : Plus}
      kind={existing ? undefined : "primary"}
      submit="Save"
      title={`Map ${existing?.name ?? "a group of the provider"}`}
      done="Saved the mapping"
      run={save}
    >
      {!existing && <Input label="Provider's group" name="name" required help="Exactly as in the provider's tokens" />}
      <GroupsField initial={existing?.groups ?? []} />
    </DialogAction>
  );
}

function GroupsField({ initial }: { initial: string[] }) {
  const [groups, setGroups] = useState(initial);
  return (
    <>
      <GroupChoice value={groups} onChange={setGroups} />
      {groups.map((name) => (
        <input key={name} type="hidden" name="groups" value={name} />
      ))}
    </>
  );
}
