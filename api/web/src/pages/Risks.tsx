/** What `lxd-node status` shows: the findings of all members, and what has no protection in the first place. */

import { ChevronRight } from "lucide-react";
import { Link } from "react-router-dom";
import type { ClusterStatus, Finding } from "../api/types";
import { Badge, Load, Page } from "../components/basics";
import { useScope } from "../context";
import { keyOf, sortOut } from "../findings";
import { Problem } from "./Problem";
import { IncidentCard, Verdict, useClusterStatus } from "./Problems";

const PARTLY_CHECKED = "Nothing new was found on the members that have answered.";
const OTHER = "Everything else";
const AREAS: Record<string, { checks: string[]; page?: string; passed?: string }> = {
  Quorum: { checks: ["members", "clocks"], page: "/cluster" },
  Disks: {
    checks: ["disk-space", "storage-pools", "orphaned-volumes", "orphaned-images", "trash"],
    page: "/pools",
    passed: "All pools work, and no disk is nearly full.",
  },
  Failover: { checks: ["failover", "fixed-addresses"], page: "/cluster" },
  Backups: { checks: ["backups"], page: "/backups?all=true" },
  Certificates: { checks: ["certificates", "acme"], page: "/certificates", passed: "No certificate expires soon." },
  [OTHER]: { checks: [], passed: "The checks of instances, networks, projects and hosts pass." },
};
const areaOf = (check: string) => Object.keys(AREAS).find((name) => AREAS[name].checks.includes(check)) ?? OTHER;

export function Risks() {
  const loaded = useClusterStatus();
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
  const { protection } = status;
  const { stories, problems, notices, acknowledged } = sortOut(status);
  const isIncomplete =
    Object.keys(status.unchecked).length > 0 || status.findings.some(({ code }) => code === "member_offline");
  return (
    <div className="stack">
      {stories.map((story) => (
        <IncidentCard key={story.incident.members.join()} story={story} />
      ))}
      <Verdict status={status} />
      {Object.entries(AREAS).map(([name, { page, passed }]) => {
        const inArea = (finding: Finding) => areaOf(finding.check) === name;
        const own = [...problems, ...notices].filter(inArea);
        const isKnown = acknowledged.some((finding) => inArea(finding) && finding.impact !== "notice");
        // The summary of a protection covers the whole cluster, even if a member has not answered.
        const state = protection[name]?.status ?? (isIncomplete ? "Unknown" : "OK");
        const badge = badgeOf(own, state === "OK" && isKnown ? "Acknowledged" : state);
        const text = protection[name]?.message ?? (badge === "OK" ? passed : badge === "Unknown" && PARTLY_CHECKED);
        return (
          <article key={name} className="card risk-area" aria-label={name}>
            <div className="section-header">
              <div className="row">
                <h2>{page && isAdmin ? <Link to={page}>{name}</Link> : name}</h2>
                <Badge>{badge}</Badge>
              </div>
              <span className="muted">{text}</span>
            </div>
            {own.map((finding) => (
              <Problem key={keyOf(finding)} finding={finding} />
            ))}
          </article>
        );
      })}
      {acknowledged.length > 0 && (
        <details className="card quiet-findings">
          <summary>
            <ChevronRight />
            Acknowledged ({acknowledged.length})
          </summary>
          <div className="divided">
            {acknowledged.map((finding) => (
              <Problem key={keyOf(finding)} finding={finding} />
            ))}
          </div>
        </details>
      )}
      <small>Checked at {new Date(1000 * checkedAt).toLocaleTimeString()}</small>
    </div>
  );
}

/** Return the state of an area. Its findings are sorted, the worst first. */
function badgeOf(findings: Finding[], otherwise: string): string {
  if (findings[0]?.impact === "down") return "Down";
  if (findings.length) return findings[0].severity === "high" ? "At risk" : "Needs attention";
  return otherwise;
}
