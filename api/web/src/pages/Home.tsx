/** The start page: what is wrong, what is left to set up, and the instances of all projects by member. */

import { Link } from "react-router-dom";
import { path, query } from "../api/client";
import { useApi, useApis, useLive } from "../api/live";
import type {
  BackupStatus,
  BackupSubject,
  ClusterStatus,
  FailoverStatus,
  Instance,
  InstanceState,
  Member,
} from "../api/types";
import * as urls from "../api/urls";
import { Endpoints } from "../components/Endpoints";
import { type Column, Table } from "../components/Table";
import { Badge, Empty, Load, Notice, Page, Section } from "../components/basics";
import { InProject, useScope } from "../context";
import { keyOf, summaryOf } from "../findings";
import * as format from "../format";
import { isActive, statusOf } from "../instances";
import { backupOf, idOf, mayHaveCheck, wantsFailover } from "../overview";
import { Checklist } from "./Checklist";
import { Problem } from "./Problem";
import { CHECK_SECONDS } from "./Risks";
import { Protect } from "./protection";
import "./home.css";

const MAX_PROBLEMS = 5;
/** Seconds between readings of health, replicas and backups, which change without an event. */
const SAMPLE_SECONDS = 30;
const ALL = { "all-projects": "true" };

export function Home() {
  const { isAdmin, link, may, onServer } = useScope();
  const loaded = useApi<Instance[]>(query(urls.instances.expanded, ALL));
  const launch = may("create", "instances") && (
    <Link className="button primary" to={link("/launch")}>
      Launch instance
    </Link>
  );
  return (
    <Page title="Home" actions={launch}>
      {onServer("can_view_warnings") && <Problems />}
      {isAdmin && loaded.data && <Checklist instances={loaded.data} />}
      <Section title="Instances">
        <Load from={loaded}>{(instances) => <AllInstances instances={instances} />}</Load>
      </Section>
    </Page>
  );
}

function Problems() {
  const { link } = useScope();
  const loaded = useApi<ClusterStatus>(urls.server.healthChecks, CHECK_SECONDS);
  // An old result would reassure falsely.
  if (loaded.error) return <Notice kind="warn">The health checks gave no result: {loaded.error.message}</Notice>;
  if (!loaded.data) return <Notice kind="info">Checking…</Notice>;
  const { kind, text } = summaryOf(loaded.data);
  const shown = loaded.data.findings.slice(0, MAX_PROBLEMS);
  const more = loaded.data.findings.length - shown.length;
  return (
    <div className="stack">
      <Notice kind={kind}>
        {text} <Link to={link("/risks")}>{more ? `Show ${more} more` : "Details"}</Link>
      </Notice>
      {shown.length > 0 && (
        <article className="card divided" aria-label="Problems">
          {shown.map((finding) => (
            <Problem key={keyOf(finding)} finding={finding} />
          ))}
        </article>
      )}
    </div>
  );
}

/** Return functions that give an instance's health and its failover status, each "" if it has none. */
function useStates(instances: Instance[]) {
  const { isClustered, onServer } = useScope();
  const seesFailover = isClustered && onServer("can_view_resources") && instances.some(wantsFailover);
  const listed = useApi<FailoverStatus[]>(seesFailover ? urls.server.failover : null, SAMPLE_SECONDS);
  // Each of these requests asks all members, so only the projects that need one get one.
  const needed = instances.filter(
    (one) => (isActive(one) && mayHaveCheck(one)) || (!seesFailover && wantsFailover(one)),
  );
  const projects = [...new Set(needed.map((one) => one.project))];
  const results = useApis<{ name: string; state: InstanceState }[]>(
    projects.map((project) => query(urls.instances.states, { project })),
    Math.max(SAMPLE_SECONDS, instances.length / 10),
  );
  const states = new Map(
    results.flatMap(({ data = [], error }, index) =>
      error ? [] : data.map(({ name, state }) => [idOf({ project: projects[index], name }), state] as const),
    ),
  );
  const failovers = new Map(listed.error ? [] : listed.data?.map((one) => [idOf(one), one]));
  return {
    healthOf: (row: Instance) => (isActive(row) && states.get(idOf(row))?.health?.status) || "",
    failoverOf: (row: Instance) =>
      wantsFailover(row) ? ((failovers.get(idOf(row)) ?? states.get(idOf(row))?.failover)?.status ?? "Unknown") : "",
  };
}

function useBackupColumn(): Column<Instance> {
  const { data, error, at } = useApi<BackupStatus>(query(urls.offsiteBackups.status, ALL), SAMPLE_SECONDS);
  const subjects = new Map<string, BackupSubject[]>();
  for (const one of error ? [] : (data?.subjects ?? [])) {
    if (one.kind === "instance") subjects.set(idOf(one), [...(subjects.get(idOf(one)) ?? []), one]);
  }
  const summaries = new Map([...subjects].map(([id, own]) => [id, backupOf(own, 1000 * at)]));
  return {
    title: "Last backup",
    text: (row) => summaries.get(idOf(row))?.status ?? "",
    number: (row) => summaries.get(idOf(row))?.age ?? Number.MAX_VALUE,
    render: (row) => {
      const summary = summaries.get(idOf(row));
      if (!summary) return <span className="muted">{data || error ? "Unknown" : "…"}</span>;
      return (
        <>
          <span className={summary.age === undefined ? "muted" : "figure"}>{summary.text}</span>{" "}
          {!["", "OK"].includes(summary.status) && <Badge>{summary.status}</Badge>}
        </>
      );
    },
  };
}

function AllInstances({ instances }: { instances: Instance[] }) {
  const { isClustered, onInstance, onServer } = useScope();
  const { healthOf, failoverOf } = useStates(instances);
  const backupColumn = useBackupColumn();
  const offline = useLive((live) => live.health?.offline);
  const members = useApi<Member[]>(isClustered && onServer("can_view_resources") ? urls.members.expanded : null).data;
  const hasProjects = instances.some((one) => one.project !== "default");
  const heading = (name: string) => {
    const member = members?.find((one) => one.server_name === name);
    const status = offline?.includes(name) ? "Offline" : member?.status;
    const own = instances.filter((one) => one.location === name);
    return (
      <div className="row">
        {member ? <Link to={path`/cluster/${name}`}>{name}</Link> : name}
        {status && <Badge>{status}</Badge>}
        <small>{`${own.filter(isActive).length} of ${own.length} running`}</small>
      </div>
    );
  };
  const idle = members?.filter((member) => !instances.some((one) => one.location === member.server_name)) ?? [];
  const nameWithStatus = (member: Member) => {
    const status = offline?.includes(member.server_name) ? "Offline" : member.status;
    return status === "Online" ? member.server_name : `${member.server_name} (${status.toLowerCase()})`;
  };
  const failoverColumn: Column<Instance> = {
    title: "Failover",
    text: failoverOf,
    render: (row) => (failoverOf(row) ? <Badge>{failoverOf(row)}</Badge> : <span className="muted">Off</span>),
  };
  return (
    <div className="overview">
      <Table
        label="instances"
        rows={instances}
        id={idOf}
        searchable
        keywords={(row) => `${row.project} ${row.location} ${row.description}`}
        group={isClustered ? { name: (row) => row.location, heading } : undefined}
        empty={<Empty title="No instances yet" />}
        columns={[
          {
            title: "Name",
            // Sorting by this keeps the instances of a stack together.
            text: (row) => (row.stack ? `${row.stack} ${row.name}` : row.name),
            render: (row) => (
              <>
                <Link to={query(path`/instances/${row.name}`, { project: row.project })}>{row.name}</Link>
                <small className="subtitle">
                  {[hasProjects && row.project, row.stack && `Stack ${row.stack}`, row.description]
                    .filter(Boolean)
                    .join(" · ")}
                </small>
              </>
            ),
          },
          {
            title: "Health",
            text: (row) => `${statusOf(row)} ${healthOf(row)}`,
            render: (row) => (
              <div className="row">
                <Badge>{statusOf(row)}</Badge>
                {healthOf(row) && <Badge>{healthOf(row)}</Badge>}
              </div>
            ),
          },
          { title: "Reached at", render: (row) => <Endpoints instance={row} limit={2} />, minor: true },
          ...(isClustered ? [failoverColumn] : []),
          backupColumn,
        ]}
        actions={(row) =>
          !wantsFailover(row) &&
          onInstance("can_edit", row.name, row.project) && (
            <InProject project={row.project}>
              <Protect instance={row} />
            </InProject>
          )
        }
      />
      {instances.length > 0 && idle.length > 0 && (
        <p className="muted">
          {format.count(idle.length, "member")} without instances: {idle.map(nameWithStatus).join(", ")}
        </p>
      )}
    </div>
  );
}
