/** The pages of profiles, placement groups and projects. */

import { FolderKanban, Group, SlidersHorizontal, Trash2 } from "lucide-react";
import { useNavigate } from "react-router-dom";
import { call, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { Named, Network, Pool, ProjectState } from "../api/types";
import * as urls from "../api/urls";
import { type ConfigField, ConfigFields } from "../components/ConfigFields";
import { DialogAction, type Values } from "../components/actions";
import { Input, Load, Meter, Select } from "../components/basics";
import { useNames, useParameter, useScope, useTargets } from "../context";
import * as format from "../format";
import { Create, DetailPage, ListPage, USED_BY } from "./resource";

export function Profiles() {
  const { api, may } = useScope();
  return (
    <ListPage<Named>
      title="Profiles"
      icon={SlidersHorizontal}
      url={urls.profiles.all}
      name={(row) => row.name}
      to={(row) => path`/profiles/${row.name}`}
      columns={[USED_BY]}
      purpose="A profile holds configuration and devices that several instances share."
      actions={
        may("create", "profiles") && (
          <Create noun="profile" entity="instance" run={(body) => call("POST", api(urls.profiles.all), body)} />
        )
      }
    />
  );
}

export function ProfileDetail() {
  const [name] = useNames();
  return (
    <DetailPage
      noun="profile"
      kind="profiles"
      mayDelete={name === "default" ? false : undefined}
      name={name}
      parent={["Profiles", "/profiles"]}
      base={path`/profiles/${name}`}
      url={useScope().api(urls.profiles.one(name))}
      entity="instance"
      fields={["description", "config", "devices"]}
    />
  );
}

const POLICIES = { spread: "Keep the instances apart", compact: "Keep the instances on one member" };
const RIGORS = {
  strict: "Refuse a launch that would break the policy",
  permissive: "Follow the policy where possible",
};
const PLACEMENT: ConfigField[] = [
  { key: "policy", label: "Policy", options: Object.entries(POLICIES) },
  { key: "rigor", label: "Rigor", options: Object.entries(RIGORS) },
];

export function PlacementGroups() {
  const { api, may } = useScope();
  return (
    <ListPage<Named>
      title="Placement groups"
      icon={Group}
      url={urls.placementGroups.all}
      name={(row) => row.name}
      to={(row) => path`/placement-groups/${row.name}`}
      columns={[
        ...PLACEMENT.map(({ key, label, options }) => ({
          title: label,
          text: (row: Named) => new Map(options).get(row.config[key]) ?? "",
        })),
        USED_BY,
      ]}
      purpose="A placement group keeps its instances on different members, or together on one member."
      actions={
        may("create", "placement_groups") && (
          <Create
            noun="placement group"
            run={(body, { text }) =>
              call("POST", api(urls.placementGroups.all), {
                ...body,
                config: { policy: text("policy"), rigor: text("rigor") },
              })
            }
          >
            {PLACEMENT.map(({ key, label, options }) => (
              <Select key={key} label={label} name={key} options={options!} />
            ))}
          </Create>
        )
      }
    />
  );
}

export function PlacementGroupDetail() {
  const [name] = useNames();
  return (
    <DetailPage
      noun="placement group"
      kind="placement_groups"
      name={name}
      parent={["Placement groups", "/placement-groups"]}
      base={path`/placement-groups/${name}`}
      url={useScope().api(urls.placementGroups.one(name))}
      entity="placement-group"
      keysApart
      fields={["description", "config"]}
    >
      {(value, change) => (
        <ConfigFields
          entity="placement-group"
          groups={{ Placement: PLACEMENT }}
          config={value.config}
          onChange={(config) => change({ config })}
        />
      )}
    </DetailPage>
  );
}

/** Choose between an object's cluster-wide keys and those of one member. Returns the member and the control. */
export function useMemberChoice() {
  const [target, setTarget] = useParameter("member");
  const members = useTargets();
  const control = useScope().isAdmin && members.length > 0 && (
    <div className="key narrow">
      <Select
        label="Scope"
        help="Some settings have a value for each member"
        options={[["", "Whole cluster"], ...members]}
        value={target}
        onChange={(event) => setTarget(event.target.value)}
      />
    </div>
  );
  return [target, control] as const;
}

export function Projects() {
  return (
    <ListPage<Named>
      title="Projects"
      icon={FolderKanban}
      url={urls.projects.all}
      name={(row) => row.name}
      to={(row) => path`/projects/${row.name}`}
      columns={[{ title: "Restricted", text: (row) => (row.config.restricted === "true" ? "Yes" : "No") }, USED_BY]}
      purpose="A project is a separate set of instances, volumes and profiles, and can have resource limits."
      actions={useScope().onServer("can_create_projects") && <CreateProject />}
    />
  );
}

function CreateProject() {
  const pools = useApi<Pool[]>(query(urls.pools.all, { recursion: 1 })).data ?? [];
  const networks = useApi<Network[]>(query(urls.networks.all, { recursion: 1 })).data ?? [];
  const options = (rows: { name: string }[]) => [["", "None"] as [string, string], ...rows.map((row) => row.name)];
  const create = (body: object, { text }: Values) =>
    call("POST", urls.projects.all, { ...body, storage: text("storage"), network: text("network") });
  return (
    <Create noun="project" entity="project" run={create}>
      <Select
        label="Storage pool"
        name="storage"
        help="For the root disk in the project's default profile. Every instance needs a root disk."
        options={options(pools)}
      />
      <Select
        label="Network"
        name="network"
        help="For the NIC in the project's default profile."
        options={options(networks.filter((network) => network.managed))}
      />
    </Create>
  );
}

const PROJECT: Record<string, ConfigField[]> = {
  Limits: [
    { key: "limits.instances", label: "Instances", placeholder: "No limit" },
    { key: "limits.cpu", label: "CPUs", placeholder: "No limit" },
    { key: "limits.memory", label: "Memory", placeholder: "No limit", help: "Such as 16GiB" },
    { key: "limits.disk", label: "Disk space", placeholder: "No limit", help: "Such as 500GiB" },
  ],
  Isolation: [
    { key: "restricted", label: "Restrict what its instances may use of the hosts" },
    { key: "features.images", label: "It has its own images" },
    { key: "features.profiles", label: "It has its own profiles" },
    { key: "features.storage.volumes", label: "It has its own volumes" },
    { key: "features.networks", label: "It has its own networks and ACLs" },
  ],
};

export function ProjectDetail() {
  const { onProject } = useScope();
  const [name] = useNames();
  return (
    <DetailPage
      noun="project"
      readOnly={!onProject("can_edit", name)}
      mayDelete={name !== "default" && onProject("can_delete", name)}
      name={name}
      parent={["Projects", "/projects"]}
      base={path`/projects/${name}`}
      url={urls.projects.one(name)}
      entity="project"
      fields={["description", "config"]}
      above={<ProjectUsage name={name} />}
      menu={name !== "default" && onProject("can_delete", name) && <DeleteWithContents name={name} />}
      keysApart
    >
      {(value, change) => (
        <ConfigFields
          entity="project"
          groups={PROJECT}
          config={value.config}
          onChange={(config) => change({ config })}
        />
      )}
    </DetailPage>
  );
}

function DeleteWithContents({ name }: { name: string }) {
  const { link, project } = useScope();
  const navigate = useNavigate();
  const remove = async ({ text }: Values) => {
    if (text("name") !== name) throw new Error(`Type "${name}" to confirm`);
    await call("DELETE", query(urls.projects.one(name), { force: 1 }));
    navigate(project === name ? "/projects" : link("/projects"));
  };
  return (
    <DialogAction
      label="Delete with contents"
      icon={Trash2}
      kind="danger"
      title={`Delete project ${name} and everything in it?`}
      done={`Deleted project ${name}`}
      run={remove}
    >
      <p>
        This stops and deletes the project's instances, and deletes its volumes and other objects. This cannot be
        undone.
      </p>
      <Input label="Name of the project" name="name" required autoComplete="off" />
    </DialogAction>
  );
}

/** How much of each limit a project has used. Logs cause no events, so it is sampled while the page is visible. */
function ProjectUsage({ name }: { name: string }) {
  const state = useApi<ProjectState>(urls.projects.state(name), 30);
  return (
    <Load from={state}>
      {({ resources }) => (
        <div className="card stack" role="group" aria-label="Usage and limits">
          <h2>Usage and limits</h2>
          <div className="grid limits">
            {Object.entries(resources)
              .filter(
                ([resource, { Limit, Usage }]) =>
                  Limit >= 0 || Usage > 0 || /^(instances|cpu|memory|disk)$/.test(resource),
              )
              .sort(([, a], [, b]) => Number(a.Limit < 0) - Number(b.Limit < 0))
              .map(([resource, { Limit, Usage }]) => {
                const show = /^(database|disk|logs|memory)/.test(resource) ? format.bytes : String;
                const share =
                  Limit < 0
                    ? { text: `${show(Usage)}, no limit` }
                    : { text: `${show(Usage)} of ${show(Limit)}`, fraction: Usage / Limit };
                return <Meter key={resource} label={`Use of ${resource === "cpu" ? "CPUs" : resource}`} {...share} />;
              })}
          </div>
          <small>CPU, memory and disk are the sums of the limits of instances and volumes, not their load.</small>
        </div>
      )}
    </Load>
  );
}
