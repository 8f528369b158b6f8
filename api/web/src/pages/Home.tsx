/** The start page: what is wrong, the members with their load, the services of all projects, and what is left to set up. */

import { Box, Plus } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "react-router-dom";
import { path, query } from "../api/client";
import { useApi, useApis, useLive } from "../api/live";
import type { BackupStatus, BackupSubject, FailoverStatus, Instance, InstanceState, Member } from "../api/types";
import * as urls from "../api/urls";
import { Endpoints } from "../components/Endpoints";
import { MemberCard } from "../components/MemberCard";
import { type Column, Table } from "../components/Table";
import { Badge, Empty, Load, Page, Section } from "../components/basics";
import { InProject, useScope } from "../context";
import * as format from "../format";
import { isActive, statusOf } from "../instances";
import { backupOf, idOf, mayHaveCheck, wantsFailover, worstFailover } from "../overview";
import { servicesOf, stackKeyOf, stackLink, stackState } from "../stacks";
import { Checklist } from "./Checklist";
import { Problems } from "./Problems";
import { Protect } from "./protection";
import "./home.css";

/** Seconds between readings of health, replicas and backups, which change without an event. */
const SAMPLE_SECONDS = 10;
const MAX_ENDPOINTS = 2;
const ALL = { "all-projects": "true" };

export function Home() {
  const { isAdmin, link, may, onServer } = useScope();
  const loaded = useApi<Instance[]>(query(urls.instances.expanded, ALL));
  const offline = useLive((live) => live.health?.offline);
  // The event stream knows of a failure before a new list arrives.
  const instances = loaded.data?.map((instance) =>
    offline?.includes(instance.location) ? { ...instance, status: "Error" } : instance,
  );
  const launch = may("create", "instances") && (
    <Link className="button primary" to={link("/launch")}>
      <Plus /> Launch instance
    </Link>
  );
  const checklist = isAdmin && instances && <Checklist instances={instances} />;
  const isEmpty = instances?.length === 0;
  return (
    <Page title="Home" actions={launch}>
      <div className="home">
        {onServer("can_view_warnings") && <Problems />}
        {isEmpty && checklist}
        {onServer("can_view_resources") && <Members instances={instances} />}
        <Section title="Services">
          <Load from={{ ...loaded, data: instances }}>{(all) => <Services instances={all} />}</Load>
        </Section>
        {!isEmpty && checklist}
      </div>
    </Page>
  );
}

function Members({ instances }: { instances?: Instance[] }) {
  const { isClustered } = useScope();
  const loaded = useApi<Member[]>(urls.members.expanded);
  const summaryOf = ({ server_name }: Member) => {
    const own = instances?.filter((instance) => !isClustered || instance.location === server_name);
    if (!own?.length) return own && "No instances";
    if (own.some((instance) => instance.status === "Error")) return format.count(own.length, "instance");
    return `${own.filter(isActive).length} of ${format.count(own.length, "instance")} running`;
  };
  return (
    <Section title={isClustered ? "Members" : "Server"}>
      <Load from={loaded}>
        {(members) => (
          <div className="grid members">
            {members.map((member) => (
              <MemberCard key={member.server_name} member={member} subtitle={summaryOf(member)} />
            ))}
          </div>
        )}
      </Load>
    </Section>
  );
}

/** Return functions that give an instance's health and its failover status, each "" if it has none. */
function useStates(instances: Instance[]) {
  const { isClustered, onServer } = useScope();
  const seesFailover = isClustered && onServer("can_view_resources") && instances.some(wantsFailover);
  const listed = useApi<FailoverStatus[]>(seesFailover ? urls.server.failover : null, SAMPLE_SECONDS);
  // Each of these requests asks all members, so only the projects that need one get one.
  const needed = instances.filter(
    (instance) => (isActive(instance) && mayHaveCheck(instance)) || (!seesFailover && wantsFailover(instance)),
  );
  const projects = [...new Set(needed.map((instance) => instance.project))];
  const results = useApis<{ name: string; state: InstanceState }[]>(
    projects.map((project) => query(urls.instances.states, { project })),
    Math.max(SAMPLE_SECONDS, instances.length / 10),
  );
  const states = new Map(
    results.flatMap(({ data = [], error }, index) =>
      error ? [] : data.map(({ name, state }) => [idOf({ project: projects[index], name }), state] as const),
    ),
  );
  const failovers = new Map(listed.error ? [] : listed.data?.map((status) => [idOf(status), status]));
  return {
    healthOf: (row: Instance) => (isActive(row) && states.get(idOf(row))?.health?.status) || "",
    failoverOf: (row: Instance) =>
      wantsFailover(row) ? ((failovers.get(idOf(row)) ?? states.get(idOf(row))?.failover)?.status ?? "Unknown") : "",
  };
}

function useBackupColumn(): Column<Instance> {
  // A backup that ends causes an event, so this only keeps the ages current.
  const { data, error, at } = useApi<BackupStatus>(query(urls.offsiteBackups.status, ALL), 3 * SAMPLE_SECONDS);
  const subjects = new Map<string, BackupSubject[]>();
  for (const subject of error ? [] : (data?.subjects ?? [])) {
    if (subject.kind === "instance") subjects.set(idOf(subject), [...(subjects.get(idOf(subject)) ?? []), subject]);
  }
  const summaryOf = (rows: Instance[]) => {
    const known = rows.flatMap((row) => (subjects.has(idOf(row)) ? [subjects.get(idOf(row))!] : []));
    return known.length ? backupOf(known, 1000 * at) : undefined;
  };
  const show = (rows: Instance[]) => {
    const summary = summaryOf(rows);
    if (!summary) return <span className="muted">{data || error ? "Unknown" : "…"}</span>;
    return (
      <div className="row">
        <span className={summary.age === undefined ? "muted" : "figure"}>{summary.text}</span>
        {!["", "OK"].includes(summary.status) && <Badge>{summary.status}</Badge>}
      </div>
    );
  };
  return {
    title: "Last backup",
    text: (row) => summaryOf([row])?.status ?? "",
    number: (row) => summaryOf([row])?.age ?? Number.MAX_VALUE,
    render: (row) => show([row]),
    summary: (rows) => show(servicesOf(rows)),
    minor: true,
  };
}

function Services({ instances }: { instances: Instance[] }) {
  const { isClustered } = useScope();
  const { healthOf, failoverOf } = useStates(instances);
  const backupColumn = useBackupColumn();
  const hasProjects = instances.some((instance) => instance.project !== "default");
  // A search may show only a part of a stack, but the stack's row describes all of it.
  const stackOf = (row: Instance) => instances.filter((instance) => stackKeyOf(instance) === stackKeyOf(row));
  const details = (row: Instance, text: string) => (
    <small className="subtitle">{[hasProjects && row.project, text].filter(Boolean).join(" · ")}</small>
  );
  const protect = (row: Instance) =>
    !wantsFailover(row) && (
      <InProject project={row.project}>
        <Protect instance={row} ofStack={!!row.stack} />
      </InProject>
    );
  // The button shares the cell, because a phone has no room for another column.
  const showFailover = (status: string, button: ReactNode) => (
    <div className="row failover">
      {status ? <Badge>{status}</Badge> : <span className="muted">Off</span>}
      {button}
    </div>
  );
  const showEndpoints = (rows: Instance[]) => {
    const endpoints = rows.flatMap((row) => row.endpoints ?? []);
    if (endpoints.length) return <Endpoints instance={{ endpoints }} limit={MAX_ENDPOINTS} brief />;
    return <span className="muted">{rows.every(isActive) ? "No published port" : "–"}</span>;
  };
  const clusterColumns: Column<Instance>[] = [
    { title: "Member", text: (row) => row.location, summary: ([row]) => row.location, minor: true },
    {
      title: "Failover",
      text: failoverOf,
      render: (row) => showFailover(failoverOf(row), !row.stack && protect(row)),
      summary: (rows) => showFailover(worstFailover(servicesOf(rows).map(failoverOf)), protect(servicesOf(rows)[0])),
    },
  ];
  return (
    <Table
      label="services"
      rows={instances}
      id={idOf}
      searchable
      keywords={(row) => `${row.project} ${row.description}`}
      nest={{
        key: stackKeyOf,
        name: ([row]) => `stack ${row.stack}`,
        actions: isClustered ? undefined : (rows) => protect(servicesOf(rows)[0]),
      }}
      empty={<Empty title="No services yet" icon={Box} />}
      actions={isClustered ? undefined : (row) => !row.stack && protect(row)}
      columns={[
        {
          title: "Name",
          text: (row) => (row.stack ? `${row.stack} ${row.name}` : row.name),
          render: (row) => (
            <>
              <Link to={query(path`/instances/${row.name}`, { project: row.project })}>{row.name}</Link>
              {details(row, row.description)}
            </>
          ),
          summary: ([row]) => (
            <>
              <Link to={stackLink(row)}>{row.stack}</Link>
              {details(row, `Stack of ${format.count(servicesOf(stackOf(row)).length, "service")}`)}
            </>
          ),
        },
        {
          title: "Health",
          text: (row) => `${statusOf(row)} ${healthOf(row)}`,
          render: (row) => <Badge>{(statusOf(row) === "Running" && healthOf(row)) || statusOf(row)}</Badge>,
          summary: ([row]) => <Badge>{stackState(stackOf(row), healthOf).status}</Badge>,
        },
        {
          title: "Reached at",
          render: (row) => showEndpoints([row]),
          summary: showEndpoints,
          minor: true,
        },
        ...(isClustered ? clusterColumns : []),
        backupColumn,
      ]}
    />
  );
}
