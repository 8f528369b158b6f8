/** The page of a cluster member: its state, its instances and its settings. */

import { Box } from "lucide-react";
import { Route, Routes } from "react-router-dom";
import { path, query } from "../api/client";
import { useApi } from "../api/live";
import type { Editable, Instance, Member, Named } from "../api/types";
import * as urls from "../api/urls";
import { type ConfigField, ConfigFields } from "../components/ConfigFields";
import { Editor } from "../components/Editor";
import { MemberMeters, useMemberStatus } from "../components/MemberCard";
import { Badge, Check, Empty, Facts, Input, Load, Notice, Page, Section, Tabs } from "../components/basics";
import { InProject, useNames, useScope } from "../context";
import { groupBy } from "../stacks";
import { MemberActions, MemberCharts, roleOf } from "./Cluster";
import { InstanceTable } from "./Instances";

const WITNESS = "witness";
const SCHEDULING: ConfigField = {
  key: "scheduler.instance",
  label: "New instances",
  options: [
    ["all", "Are placed here automatically"],
    ["group", "Only if one of its groups is chosen"],
    ["manual", "Only if this member is chosen"],
  ],
};

export function MemberPage() {
  const [name] = useNames();
  const { isAdmin, onServer } = useScope();
  const loaded = useApi<Member>(onServer("can_view_resources") ? urls.members.one(name) : null);
  const statusOf = useMemberStatus();
  const member = loaded.data;
  const settings = (
    <Editor
      url={urls.members.one(name)}
      entity="cluster"
      keysApart
      readOnly={!isAdmin}
      fields={["description", "config", "groups", "failure_domain", "roles"]}
    >
      {(value, change) => <MemberFields value={value} change={change} />}
    </Editor>
  );
  return (
    <Page
      title={name}
      parent={["Cluster", "/cluster"]}
      badge={member && <Badge>{statusOf(member)}</Badge>}
      subtitle={member?.description}
      actions={member && <MemberActions member={member} />}
    >
      {onServer("can_view_resources") ? (
        <Load from={loaded}>
          {(member) => (
            <>
              <Tabs
                base={path`/cluster/${name}`}
                tabs={[
                  ["Overview", ""],
                  ["Settings", "/settings"],
                ]}
              />
              <Routes>
                <Route index element={<Overview member={member} status={statusOf(member)} />} />
                <Route path="settings" element={settings} />
              </Routes>
            </>
          )}
        </Load>
      ) : (
        <Empty title="Your roles do not include this page" />
      )}
    </Page>
  );
}

function Overview({ member, status }: { member: Member; status: string }) {
  const name = member.server_name;
  return (
    <>
      <div className="stack">
        {status === "Offline" ? (
          <Notice kind="bad">{name} does not respond, so its usage and the state of its instances are unknown.</Notice>
        ) : (
          <div className="card columns meters">
            <MemberMeters member={member} />
          </div>
        )}
        {status === "Evacuated" && <Notice kind="warn">{name} takes no instances until it is restored.</Notice>}
        <Facts
          items={[
            ["Address", member.url.replace("https://", "")],
            ["Role", roleOf(member)],
            ["Groups", member.groups.join(", ")],
            ["Failure domain", member.failure_domain !== "default" && member.failure_domain],
            ["Version", [member.version, member.architecture].filter(Boolean).join(" on ")],
          ]}
        />
      </div>
      <MemberInstances name={name} />
      {status !== "Offline" && <MemberCharts name={name} />}
    </>
  );
}

function MemberInstances({ name }: { name: string }) {
  const loaded = useApi<Instance[]>(query(urls.instances.expanded, { "all-projects": "true" }));
  const own = loaded.data?.filter((instance) => instance.location === name) ?? [];
  if (!own.length) {
    return (
      <Section title="Instances">
        <Load from={loaded}>{() => <Empty icon={Box} title={`No instances on ${name}`} />}</Load>
      </Section>
    );
  }
  const hasProjects = own.some(({ project }) => project !== "default");
  return groupBy(own, ({ project }) => project).map((instances) => {
    const [{ project }] = instances;
    const suffix = hasProjects ? ` of project ${project}` : "";
    return (
      <Section key={project} title={`Instances${suffix}`}>
        <InProject project={project}>
          <InstanceTable instances={instances} label={`instances${suffix}`} within="member" />
        </InProject>
      </Section>
    );
  });
}

function MemberFields({ value, change }: { value: Editable; change: (fields: Editable) => void }) {
  const groups = useApi<Pick<Named, "name">[]>(urls.memberGroups.expanded).data ?? [];
  const toggle = (field: "groups" | "roles", name: string) => {
    const names: string[] = Array.isArray(value[field]) ? value[field] : []; // The YAML may have had anything.
    const checked = names.includes(name);
    return {
      checked,
      onChange: () => change({ [field]: checked ? names.filter((other) => other !== name) : [...names, name] }),
    };
  };
  return (
    <>
      <ConfigFields
        entity="cluster"
        groups={{ Scheduling: [SCHEDULING] }}
        config={value.config}
        onChange={(config) => change({ config })}
      />
      <fieldset className="card stack">
        <legend>Groups</legend>
        <div className="row">
          {groups.map(({ name }) => (
            <Check key={name} label={name} {...toggle("groups", name)} />
          ))}
        </div>
        <small>
          An instance can be limited to the members of a group. Create groups with <code>lxd-node cluster group</code>.
        </small>
      </fieldset>
      <fieldset className="card stack">
        <legend>Redundancy</legend>
        <Input
          label="Failure domain"
          help="Give members that may fail together, such as those in one rack, the same name. Voters, images and replicas are spread over different failure domains"
          value={String(value.failure_domain ?? "")}
          onChange={(event) => change({ failure_domain: event.target.value })}
        />
        <Check label="Witness: it votes, but gets no instances or volumes" {...toggle("roles", WITNESS)} />
      </fieldset>
    </>
  );
}
