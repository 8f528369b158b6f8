/** A finding of the health checks, with a link to its object and the button that remedies it. */

import { Link } from "react-router-dom";
import { call, get, path, query } from "../api/client";
import { useApi, useLive } from "../api/live";
import type { BackupStatus, Finding, Instance, Member } from "../api/types";
import * as urls from "../api/urls";
import { Action, Delete, DialogAction } from "../components/actions";
import { Badge } from "../components/basics";
import { InProject, useScope } from "../context";
import { objectOf, pageOf, remedyOf } from "../findings";
import * as format from "../format";
import { manualLink } from "../manual";
import { mayOpen } from "../menu";
import { RemoveMember } from "./Cluster";
import { AddBackupTarget } from "./backupTargets";
import { backUp } from "./backups";
import { UpdateImage } from "./health";
import { TestChannel } from "./notifications";

const SHUTDOWN_SECONDS = 60;

export function Problem({ finding }: { finding: Finding }) {
  const { link, rightsIn } = useScope();
  const { project } = objectOf(finding.entity_url);
  const page = pageOf(finding);
  const isLinked = page && mayOpen(rightsIn(project), page.split(/[/?]/)[1]);
  return (
    <div className="problem">
      <div>
        <Badge>{finding.impact === "down" ? "Down" : finding.severity}</Badge>{" "}
        <strong>{isLinked ? <Link to={page}>{finding.type}</Link> : finding.type}</strong>
        {finding.members.length > 0 && ` on ${finding.members.join(", ")}`}
        <p>{finding.message}</p>
        <p className="muted">{finding.remedy}</p>
      </div>
      <div className="row">
        <InProject project={project}>
          <Remedy finding={finding} />
        </InProject>
        <Link to={link(manualLink(`troubleshooting#${finding.check}`))} aria-label={`Manual on: ${finding.type}`}>
          Manual
        </Link>
      </div>
    </div>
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
          <p>Its instances can then no longer be privileged, or use the hosts' files and devices.</p>
        </DialogAction>
      );
    case "remove-member":
      return <Remove name={name} />;
    case "remove-certificate":
      return (
        <Delete noun="certificate" name={format.shorten(name)} run={() => call("DELETE", urls.certificates.one(name))}>
          Its client loses its access until it has a new one.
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
  const late = data.subjects.filter((one) => one.target === target && ["Failed", "Overdue"].includes(one.status));
  await backUp(late.filter((one) => !one.operation));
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
            <p>{action === "stop" ? "It stays stopped until it is started." : "It is shut down, and started again."}</p>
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

function Remove({ name }: { name: string }) {
  const hasQuorum = useLive((live) => live.health?.has_quorum);
  const member = useApi<Member[]>(urls.members.expanded).data?.find((one) => one.server_name === name);
  return hasQuorum && member && <RemoveMember member={member} />;
}
