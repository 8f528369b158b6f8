/** What `lxd-node status` shows: the findings of all members, and what has no protection in the first place. */

import { Link } from "react-router-dom";
import { useApi } from "../api/live";
import type { ClusterStatus, Finding } from "../api/types";
import * as urls from "../api/urls";
import { Badge, Load, Notice, Page } from "../components/basics";
import { useScope } from "../context";
import { keyOf, summaryOf } from "../findings";
import { Problem } from "./Problem";

export const CHECK_SECONDS = 60;
const OTHER = "Everything else";
const AREAS: Record<string, { checks: string[]; page?: string; passed?: string }> = {
  Quorum: { checks: ["members", "clocks"], page: "/cluster" },
  Disks: {
    checks: ["disk-space", "storage-pools", "orphaned-volumes", "orphaned-images", "trash"],
    page: "/pools",
    passed: "All pools work, and no disk is nearly full.",
  },
  Failover: { checks: ["failover", "external-addresses"], page: "/cluster" },
  Backups: { checks: ["backups"], page: "/backups?all=true" },
  Certificates: { checks: ["certificates", "acme"], page: "/certificates", passed: "No certificate expires soon." },
  [OTHER]: { checks: [], passed: "The checks of instances, networks, projects and hosts pass." },
};
const areaOf = (check: string) => Object.keys(AREAS).find((name) => AREAS[name].checks.includes(check)) ?? OTHER;

export function Risks() {
  const loaded = useApi<ClusterStatus>(urls.server.healthChecks, CHECK_SECONDS);
  return (
    <Page title="Is anything at risk?" actions={<button onClick={() => void loaded.reload()}>Check now</button>}>
      {/* An old result would reassure falsely. */}
      <Load from={loaded.error ? { ...loaded, data: undefined } : loaded}>
        {(status) => <Results status={status} checkedAt={loaded.at} />}
      </Load>
    </Page>
  );
}

function Results({ status, checkedAt }: { status: ClusterStatus; checkedAt: number }) {
  const { isAdmin } = useScope();
  const { findings, protection } = status;
  const outages = findings.filter((one) => one.impact === "down");
  const summary = summaryOf(status);
  return (
    <div className="stack">
      <Notice kind={summary.kind}>{summary.text}</Notice>
      {outages.length > 0 && (
        <article className="card stack member" aria-label="Down">
          <h2>Down</h2>
          {outages.map((problem) => (
            <Problem key={keyOf(problem)} finding={problem} />
          ))}
        </article>
      )}
      {Object.entries(AREAS).map(([name, { page, passed }]) => {
        const own = findings.filter((one) => areaOf(one.check) === name);
        const badge = badgeOf(own, protection[name]?.status ?? "OK", Object.keys(status.unchecked).length > 0);
        const text = protection[name]?.message ?? (badge === "OK" && passed);
        return (
          <article key={name} className="card stack member" aria-label={name}>
            <div className="section-header">
              <div className="row">
                <h2>{page && isAdmin ? <Link to={page}>{name}</Link> : name}</h2>
                <Badge>{badge}</Badge>
              </div>
              <span className="muted">{text}</span>
            </div>
            {own
              .filter((one) => one.impact !== "down")
              .map((problem) => (
                <Problem key={keyOf(problem)} finding={problem} />
              ))}
          </article>
        );
      })}
      <small>Checked at {new Date(1000 * checkedAt).toLocaleTimeString()}</small>
    </div>
  );
}

/** Return the state of an area. Its findings are sorted, the worst first. */
function badgeOf(findings: Finding[], protection: string, hasUnchecked: boolean): string {
  if (findings[0]?.impact === "down") return "Down";
  if (findings.length) return findings[0].severity === "high" ? "At risk" : "Needs attention";
  return protection === "OK" && hasUnchecked ? "Unknown" : protection;
}
