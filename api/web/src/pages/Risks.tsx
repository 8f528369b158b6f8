/** The findings of `lxd-node doctor` on all members, and what has no protection in the first place. */

import { Link } from "react-router-dom";
import { query } from "../api/client";
import { type Loaded, useApi, useLive } from "../api/live";
import type { BackupStatus, FailoverStatus, Finding, HealthReports } from "../api/types";
import * as urls from "../api/urls";
import { Badge, Load, Notice, Page } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";

const CHECK_SECONDS = 60;
const OTHER = "Everything else";
const AREAS: Record<string, { checks: string[]; page?: string; passed?: string }> = {
  Quorum: { checks: ["members", "clocks"], page: "/cluster" },
  Disks: {
    checks: ["disk-space", "storage-pools", "orphaned-volumes", "trash"],
    page: "/pools",
    passed: "All pools work, and no disk is nearly full.",
  },
  Replicas: { checks: ["failover", "image-copies", "external-addresses"], page: "/cluster" },
  Backups: { checks: ["backups"], page: "/backups?all=true" },
  Certificates: { checks: ["certificates", "acme"], page: "/certificates", passed: "No certificate expires soon." },
  [OTHER]: { checks: [], passed: "The checks of instances, networks, projects and hosts pass." },
};
const SEVERITIES = ["high", "moderate", "low"];
const areaOf = (check: string) => Object.keys(AREAS).find((name) => AREAS[name].checks.includes(check)) ?? OTHER;

/** What is set up in an area. Its `status` replaces "OK", because the checks pass if there is nothing to check. */
interface Coverage {
  text?: string;
  status?: string | false;
}
type Problem = Finding & { members: string[] };

/** Return the findings, worst first. One that several members report is listed once. */
function problemsOf(reports: HealthReports): Problem[] {
  const problems = new Map<string, Problem>();
  for (const [member, report] of Object.entries(reports)) {
    for (const finding of report?.findings ?? []) {
      const key = `${finding.type}/${finding.cluster_wide ? finding.subject : finding.message}`;
      problems.set(key, { ...finding, members: [...(problems.get(key)?.members ?? []), member] });
    }
  }
  return [...problems.values()].sort((a, b) => SEVERITIES.indexOf(a.severity) - SEVERITIES.indexOf(b.severity));
}

function coverageOf<T>({ data, error }: Loaded<T>, describe: (data: T) => Coverage): Coverage {
  return data && !error ? describe(data) : { text: error?.message, status: "Unknown" };
}

function useCoverage(): Record<string, Coverage | undefined> {
  const { isClustered, onServer } = useScope();
  const health = useLive((live) => live.health);
  const failover = useApi<FailoverStatus[]>(
    onServer("can_view_resources") ? urls.server.failover : null,
    CHECK_SECONDS,
  );
  const backups = useApi<BackupStatus>(
    onServer("can_view_projects") ? query(urls.offsiteBackups.status, { "all-projects": "true" }) : null,
    CHECK_SECONDS,
  );
  return {
    Quorum: !isClustered
      ? { text: "This is a single server.", status: "No redundancy" }
      : health?.has_quorum
        ? {
            text: `${format.count(health.may_fail, "member")} may fail without the loss of the quorum.`,
            status: !health.may_fail && "No redundancy",
          }
        : { status: health ? "At risk" : "Unknown" },
    Replicas: coverageOf(failover, (all) => {
      if (!all.length) return { text: "No instance would fail over to another member.", status: "Not set up" };
      const ready = all.filter((one) => one.status === "Protected").length;
      return {
        text: `Protected: ${ready} of ${format.count(all.length, "instance")} with failover.`,
        status: ready < all.length && "Incomplete",
      };
    }),
    Backups: coverageOf(backups, ({ subjects }) => {
      if (!subjects.some((one) => one.target)) return { text: "Nothing is backed up off-site.", status: "Not set up" };
      const wanted = subjects.filter((one) => one.status !== "Excluded");
      const current = wanted.filter((one) => one.status === "OK").length;
      const partial = new Set(wanted.filter((one) => one.uncovered.length).map((one) => `${one.project}/${one.name}`));
      const gaps = partial.size ? ` Some data of ${format.count(partial.size, "instance")} is in no backup.` : "";
      return {
        text: `Scheduled and up to date: ${current} of ${format.count(wanted.length, "backup")}.${gaps}`,
        status: current < wanted.length && "Incomplete",
      };
    }),
  };
}

export function Risks() {
  const loaded = useApi<HealthReports>(urls.server.healthChecks, CHECK_SECONDS);
  return (
    <Page title="Is anything at risk?" actions={<button onClick={() => void loaded.reload()}>Check now</button>}>
      {/* An old result would reassure falsely. */}
      <Load from={loaded.error ? { ...loaded, data: undefined } : loaded}>
        {(reports) => <Results reports={reports} checkedAt={loaded.at} />}
      </Load>
    </Page>
  );
}

function Results({ reports, checkedAt }: { reports: HealthReports; checkedAt: number }) {
  const { isAdmin } = useScope();
  const coverage = useCoverage();
  const problems = problemsOf(reports);
  const silent = Object.keys(reports).filter((member) => !reports[member]);
  const gaps = Object.entries(coverage).flatMap(([name, one]) =>
    one?.status ? [`${name}: ${one.status.toLowerCase()}.`] : [],
  );
  const summary = [
    problems.length ? `The checks found ${format.count(problems.length, "problem")}.` : "The checks found no problem.",
    ...silent.map((member) => `${member} does not respond, and was not checked.`),
    ...gaps,
  ];
  return (
    <div className="stack">
      <Notice kind={problems[0]?.severity === "high" ? "bad" : problems.length || summary.length > 1 ? "warn" : "info"}>
        {summary.join(" ")}
      </Notice>
      {Object.entries(AREAS).map(([name, { page, passed }]) => {
        const own = problems.filter((one) => areaOf(one.check) === name);
        const status = own.length
          ? own[0].severity === "high"
            ? "At risk"
            : "Needs attention"
          : coverage[name]?.status || (silent.length ? "Unknown" : "OK");
        const text = coverage[name]?.text ?? (status === "OK" && passed);
        return (
          <article key={name} className="card stack member" aria-label={name}>
            <div className="section-header">
              <div className="row">
                <h2>{page && isAdmin ? <Link to={page}>{name}</Link> : name}</h2>
                <Badge>{status}</Badge>
              </div>
              <span className="muted">{text}</span>
            </div>
            {own.map((problem, index) => (
              <ProblemText key={index} problem={problem} />
            ))}
          </article>
        );
      })}
      <small>Checked at {new Date(1000 * checkedAt).toLocaleTimeString()}</small>
    </div>
  );
}

function ProblemText({ problem }: { problem: Problem }) {
  const { isClustered } = useScope();
  return (
    <div className="problem">
      <Badge>{problem.severity}</Badge> <strong>{problem.type}</strong>
      {isClustered && !problem.cluster_wide && ` on ${problem.members.join(", ")}`}
      <p>{problem.message}</p>
      <p className="muted">{problem.remedy}</p>
    </div>
  );
}
