/** The result of the health checks: a single line if all is well, or else the incidents and the other problems. */

import { ChevronRight, CircleCheck, CircleHelp, Info, OctagonAlert, TriangleAlert } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "react-router-dom";
import { path, query } from "../api/client";
import { useApi } from "../api/live";
import type { Affected, ClusterStatus, Finding, Incident } from "../api/types";
import * as urls from "../api/urls";
import { Ago, Badge, Notice } from "../components/basics";
import { useScope } from "../context";
import { type Story, adviceOf, keyOf, secondsUntilCheck, sortOut, toneOf, verdictOf } from "../findings";
import * as format from "../format";
import { mayOpen } from "../menu";
import { stackLink } from "../stacks";
import { Acknowledge, Message, Problem } from "./Problem";
import "./problems.css";

const MAX_PROBLEMS = 4;
const ICONS = { bad: OctagonAlert, warn: TriangleAlert, info: Info, good: CircleCheck };
const TITLES: Record<Incident["phase"], (members: string) => string> = {
  no_quorum: () => "The quorum is lost",
  failing_over: (member) => `${member} has failed, and a failover is under way`,
  failed: (member) => `${member} has failed`,
  shut_down: (member) => `${member} is shut down`,
  returned: (member) => `${member} is back after a failure`,
};
const STATES: Record<Affected["outcome"], string> = {
  // Every list of instances has this word for them too.
  down: "Unreachable",
  stranded: "Unreachable",
  failing_over: "Failing over",
  recovered: "Running",
  unprotected: "Unprotected",
};

/** Read the status of the cluster. Events renew it, and so does a timer, because some findings have no event. */
export function useClusterStatus() {
  return useApi<ClusterStatus>(urls.server.healthChecks, secondsUntilCheck);
}

export function Problems() {
  const { link } = useScope();
  const { data: status, error } = useClusterStatus();
  // After an error, an earlier result is not shown, because it could falsely say that all is well.
  if (error) return <Notice kind="warn">The health checks gave no result: {error.message}</Notice>;
  if (!status) return <Notice kind="info">Checking the cluster…</Notice>;
  const { stories, problems } = sortOut(status);
  const urgent = stories.filter((story) => story.tone !== "info" || story.incident.phase === "shut_down");
  const more = problems.length - MAX_PROBLEMS;
  return (
    <div className="stack problems">
      {urgent.map((story) => (
        <IncidentCard key={story.incident.members.join()} story={story} />
      ))}
      {problems.length > 0 && (
        <Panel
          label="Problems"
          tone={toneOf(problems)}
          title={`The checks found ${format.count(problems.length, urgent.length ? "other problem" : "problem")}`}
          aside={<Link to={link("/risks")}>{more > 0 ? `Show ${more} more` : "All checks"}</Link>}
        >
          <div className="divided">
            {problems.slice(0, MAX_PROBLEMS).map((finding) => (
              <Problem key={keyOf(finding)} finding={finding} />
            ))}
          </div>
        </Panel>
      )}
      <Verdict status={status}>
        <Link to={link("/risks")}>All checks</Link>
      </Verdict>
    </div>
  );
}

/** Say what could not be checked, or that all is well. If the findings speak for themselves, this shows nothing. */
export function Verdict({ status, children }: { status: ClusterStatus; children?: ReactNode }) {
  const { isClustered } = useScope();
  const verdict = verdictOf(status);
  if (!verdict) return null;
  const Icon = verdict.tone === "good" ? CircleCheck : CircleHelp;
  return (
    <div className={`verdict card ${verdict.tone}`} role="status">
      <Icon />
      <p>
        <strong>{verdict.title}</strong>{" "}
        <span className="muted">
          <Message text={verdict.tone === "good" ? adviceOf(status, isClustered) : verdict.text} />
        </span>
      </p>
      {children}
    </div>
  );
}

interface PanelProps {
  label: string;
  tone: keyof typeof ICONS;
  title: string;
  aside: ReactNode;
  children: ReactNode;
}

function Panel({ label, tone, title, aside, children }: PanelProps) {
  const Icon = ICONS[tone];
  return (
    <article className={`card findings ${tone}`} aria-label={label}>
      <header>
        <Icon />
        <h2>{title}</h2>
        <div className="row">{aside}</div>
      </header>
      {children}
    </article>
  );
}

export function IncidentCard({ story: { incident, findings, tone } }: { story: Story }) {
  const name = incident.members.join(", ");
  // The incident's summary already mentions the failovers. The remedy that brings the member back is listed first.
  const isFirst = (finding: Finding) => Number(finding.code === "no_quorum" || finding.message === incident.story);
  const details = findings.filter(({ code }) => code !== "failed_over").sort((a, b) => isFirst(b) - isFirst(a));
  return (
    <Panel
      label={`Incident on ${name}`}
      tone={tone}
      title={TITLES[incident.phase](name)}
      aside={
        <>
          <span className="muted">
            <Ago time={incident.started_at} />
          </span>
          <Acknowledge findings={findings} what={`the incident on ${name}`} />
        </>
      }
    >
      <p className="story" role={tone === "info" ? "status" : "alert"}>
        <Message text={`${incident.story}.`} precision="short" />
      </p>
      {incident.services.length > 0 && (
        <ul className="affected" aria-label="Affected services">
          {incident.services.map((service) => (
            <Service
              key={[service.project, service.name, service.is_stack, service.location].join()}
              service={service}
              isCertain={incident.phase !== "no_quorum" || !incident.members.includes(service.location)}
            />
          ))}
        </ul>
      )}
      {details.length > 0 && (
        <details>
          <summary>
            <ChevronRight />
            Details and what to do
          </summary>
          <div className="divided">
            {details.map((finding) => (
              <Problem key={keyOf(finding)} finding={finding} story={incident.story} />
            ))}
          </div>
        </details>
      )}
    </Panel>
  );
}

function Service({ service, isCertain }: { service: Affected; isCertain: boolean }) {
  const { rightsIn } = useScope();
  const { name, project } = service;
  const page = service.is_stack ? stackLink({ project, stack: name }) : query(path`/instances/${name}`, { project });
  const label = project === "default" ? name : `${name} (${project})`;
  return (
    <li>
      <strong>{mayOpen(rightsIn(project), "instances") ? <Link to={page}>{label}</Link> : label}</strong>
      <span className="muted">on {service.location}</span>
      <Badge>{isCertain ? STATES[service.outcome] : "Unknown"}</Badge>
    </li>
  );
}
