/** A finding of the health checks, with a link to its object and the button that remedies it. */

import { Link } from "react-router-dom";
import { call, get, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { BackupStatus, Finding, Instance } from "../api/types";
import * as urls from "../api/urls";
import { Action, Delete, DialogAction } from "../components/actions";
import { Badge } from "../components/basics";
import { InProject, useScope } from "../context";
import { objectOf, pageOf, partsOf, remedyOf } from "../findings";
import * as format from "../format";
import { manualLink } from "../manual";
import { mayOpen } from "../menu";
import { AddBackupTarget } from "./backupTargets";
import { backUp } from "./backups";
import { UpdateImage } from "./imageUpdate";
import { TestChannel } from "./notifications";

const SHUTDOWN_SECONDS = 60;

const IMPACTS = { down: "Down", risk: "At risk", notice: "Note" };

/** Show a finding. As a detail of an incident, it does not repeat the `story`, and is acknowledged with the incident. */
export function Problem({ finding, story }: { finding: Finding; story?: string }) {
  const { link, rightsIn } = useScope();
  const { project } = objectOf(finding.entity_url);
  const page = pageOf(finding);
  const isLinked = page && mayOpen(rightsIn(project), page.split(/[/?]/)[1]);
  const state = finding.impact === "risk" && finding.severity !== "high" ? "Needs attention" : IMPACTS[finding.impact];
  return (
    <div className="problem">
      <div>
        <Badge>{finding.is_acknowledged ? "Acknowledged" : state}</Badge>{" "}
        <strong>{isLinked ? <Link to={page}>{finding.type}</Link> : finding.type}</strong>
        {finding.members.length > 0 && <span className="muted"> on {finding.members.join(", ")}</span>}
        {finding.message !== story && (
          <p>
            <Message text={finding.message} />
          </p>
        )}
        <p className="muted">
          <Message text={finding.remedy} />
        </p>
      </div>
      <div className="row">
        <InProject project={project}>
          <Remedy finding={finding} />
        </InProject>
        {!story && <Acknowledge findings={[finding]} what={finding.type} />}
        <Link to={link(manualLink(`troubleshooting#${finding.check}`))} aria-label={`Manual on: ${finding.type}`}>
          Manual
        </Link>
      </div>
    </div>
  );
}

/** Show a text of the daemon with its commands as code, and its times as local ones. Today's times have no date. */
export function Message({ text, precision = "medium" }: { text: string; precision?: "short" | "medium" }) {
  return partsOf(text).map((part, index) => {
    if (part.kind === "text") return part.text;
    if (part.kind === "command") return <code key={index}>{part.text}</code>;
    const date = new Date(part.text);
    const dateStyle = date.toDateString() === new Date().toDateString() ? undefined : "medium";
    return (
      <time key={index} dateTime={part.text} title={format.time(part.text)}>
        {date.toLocaleString(undefined, { dateStyle, timeStyle: precision })}
      </time>
    );
  });
}

/** The button that acknowledges findings, or that takes this back if all of them are acknowledged. */
export function Acknowledge({ findings, what }: { findings: Finding[]; what: string }) {
  const { isAdmin } = useScope();
  const warnings = findings.flatMap((finding) => finding.warnings);
  if (!isAdmin || !warnings.length) return null;
  const isDone = findings.every((finding) => finding.is_acknowledged);
  const label = isDone ? "Reopen" : "Acknowledge";
  const status = isDone ? "new" : "acknowledged";
  return (
    <Action
      label={label}
      name={`${label} ${what}`}
      done={isDone ? undefined : "Acknowledged. The finding stays listed under Risks, and returns if it gets worse"}
      run={() => Promise.all(warnings.map((uuid) => call("PUT", urls.warnings.one(uuid), { status })))}
    />
  );
}

function Remedy({ finding }: { finding: Finding }) {
  const { isAdmin, onInstance } = useScope();
  const remedy = remedyOf(finding);
  const { name } = objectOf(finding.entity_url);
  if (remedy === "start" || remedy === "stop" || remedy === "restart") return <Power action={remedy} name={name} />;
  if (remedy === "update") return onInstance("can_edit", name) && <Update name={name} />;
  if (!isAdmin) return null;
  switch (remedy) {
    case "add-target":
      return <AddBackupTarget />;
    case "back-up":
      return <Action label="Back up now" done={`Started the backups that ${name} lacks`} run={() => catchUp(name)} />;
    case "verify":
      return (
        <Action
          label="Verify"
          done={`The data in ${name} is intact`}
          run={() => call("POST", urls.backupTargets.one(name), { action: "verify" })}
        />
      );
    case "test-channel":
      return <TestChannel name={name} />;
    case "restrict":
      return (
        <DialogAction
          label="Restrict"
          title={`Restrict project ${name}?`}
          done={`Restricted project ${name}`}
          run={() => restrict(name)}
        >
          <p>The project's instances can then no longer be privileged, or use the hosts' files and devices.</p>
        </DialogAction>
      );
    case "open-member":
      // Only link to the member's page, which offers the removal. A removal gives up data, and rarely helps in an
      // outage.
      return (
        <Link className="button" to={path`/cluster/${name}`}>
          Show {name}
        </Link>
      );
    case "remove-certificate":
      return (
        <Delete noun="certificate" name={format.shorten(name)} run={() => call("DELETE", urls.certificates.one(name))}>
          The client with this certificate loses its access until it gets a new certificate.
        </Delete>
      );
    case "open-trash":
      return (
        <Link className="button" to="/trash">
          Open the trash
        </Link>
      );
    case "open-diverged-data":
      return (
        <Link className="button" to="/cluster#diverged-data">
          Open or discard
        </Link>
      );
  }
}

async function restrict(project: string): Promise<void> {
  const url = urls.projects.one(project);
  const { data, etag } = await get<{ description: string; config: object }>(url);
  await call("PUT", url, { description: data.description, config: { ...data.config, restricted: "true" } }, etag);
}

/** Start the failed and overdue backups to a target. */
async function catchUp(target: string): Promise<void> {
  const { data } = await get<BackupStatus>(query(urls.offsiteBackups.status, { "all-projects": "true" }));
  const late = data.subjects.filter(
    (subject) => subject.target === target && ["Failed", "Overdue"].includes(subject.status),
  );
  await backUp(late.filter((subject) => !subject.operation));
}

function Power({ action, name }: { action: "start" | "stop" | "restart"; name: string }) {
  const { api, link, onInstance } = useScope();
  const label = { start: "Start", stop: "Stop", restart: "Restart" }[action];
  const run = () => call("PUT", api(urls.instances.state(name)), { action, timeout: SHUTDOWN_SECONDS });
  const button = { label, name: `${label} ${name}`, run };
  return (
    <>
      {onInstance("can_update_state", name) &&
        (action === "start" ? (
          <Action {...button} />
        ) : (
          <DialogAction {...button} title={`${label} instance ${name}?`}>
            <p>
              {action === "stop"
                ? "The instance stays stopped until you start it."
                : "The instance is shut down, and started again."}
            </p>
          </DialogAction>
        ))}
      {onInstance("can_access_console", name) && (
        <Link to={link(path`/instances/${name}/logs`)} aria-label={`Log of ${name}`}>
          Log
        </Link>
      )}
    </>
  );
}

function Update({ name }: { name: string }) {
  const instance = useApi<Instance>(useScope().api(urls.instances.one(name))).data;
  return instance && <UpdateImage instance={instance} />;
}
