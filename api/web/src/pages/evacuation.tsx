/** The dialogs that evacuate and restore a cluster member. */

import { Undo2, Wrench } from "lucide-react";
import { useState } from "react";
import { call, query } from "../api/client";
import { useApi } from "../api/live";
import type { EvacuationPlan, Member } from "../api/types";
import * as urls from "../api/urls";
import { Table } from "../components/Table";
import { DialogAction } from "../components/actions";
import { Badge, Load, Select } from "../components/basics";
import { LatestProgress } from "./Operations";

export function Evacuate({ name, label = "Evacuate", hidden }: { name: string; label?: string; hidden?: boolean }) {
  return (
    <DialogAction
      label={label}
      submit="Evacuate"
      name={`Evacuate ${name}`}
      title={`Evacuate member ${name}?`}
      done={`Evacuated ${name}`}
      icon={Wrench}
      hidden={hidden}
      run={({ text }) => call("POST", urls.members.state(name), { action: "evacuate", mode: text("mode") })}
    >
      <p>
        The member's instances move to other members, or stop if they cannot move. The member gets no new instances
        until you restore it.
      </p>
      <Preview member={name} />
      <LatestProgress description="Evacuating cluster member" location={name} cancel="Cancel the evacuation" />
    </DialogAction>
  );
}

/** Only the action that fits the member's `status` is offered. The other stays mounted, because its dialog may be open. */
export function Maintenance({ member, status }: { member: Member; status: string }) {
  const name = member.server_name;
  const url = urls.members.state(name);
  return (
    <>
      <Evacuate name={name} hidden={status === "Offline" || status === "Evacuated"} />
      <DialogAction
        label="Restore"
        name={`Restore ${name}`}
        title={`Restore member ${name}?`}
        done={`Restored ${name}`}
        icon={Undo2}
        kind="primary"
        hidden={status !== "Evacuated"}
        run={({ text }) => call("POST", url, { action: "restore", mode: text("mode") })}
      >
        <Select
          label="Its instances"
          name="mode"
          options={[
            ["", "Move them back and start them again"],
            ["skip", "Leave them as they are"],
          ]}
        />
        <LatestProgress description="Restoring cluster member" location={name} cancel="Cancel the restore" />
      </DialogAction>
    </>
  );
}

const OUTCOMES: Record<string, string> = {
  migrate: "Moves",
  "live-migrate": "Moves live",
  none: "Stays",
  fail: "Cannot move",
};

function stepsOf({ instances, addresses }: EvacuationPlan) {
  return [
    ...instances.map((instance) => ({ ...instance, outcome: OUTCOMES[instance.action] ?? "Stops" })),
    ...addresses.map((fixed) => ({
      ...fixed,
      name: fixed.address,
      volumes: [],
      outcome: fixed.target ? "Moves" : "Cannot move",
    })),
  ].map(({ name, project, outcome, target, volumes, reason }) => ({
    name: project === "default" ? name : `${name} (${project})`,
    outcome,
    details: [target && `to ${target}${volumes.length ? `, with ${volumes.join(", ")}` : ""}`, reason]
      .filter(Boolean)
      .join(". "),
  }));
}

function Preview({ member }: { member: string }) {
  const [mode, setMode] = useState("");
  return (
    <>
      <Select
        label="Running instances"
        name="mode"
        value={mode}
        onChange={(event) => setMode(event.target.value)}
        options={[
          ["", "As each instance is configured"],
          ["live-migrate", "Move them with their processes"],
          ["migrate", "Move and restart them"],
          ["stop", "Stop them"],
          ["stateful-stop", "Stop them, and save their processes"],
          ["force-stop", "Stop them without a shutdown"],
        ]}
      />
      <Load from={useApi<EvacuationPlan>(query(urls.members.evacuation(member), { mode }))}>
        {(plan) => (
          <Table
            label="planned steps"
            rows={stepsOf(plan)}
            id={(row) => row.name}
            empty={<p className="muted">The member has no instances or fixed addresses.</p>}
            columns={[
              { title: "Instance or address", render: (row) => row.name },
              {
                title: "Plan",
                render: (row) => (
                  <>
                    <Badge>{row.outcome}</Badge> {row.details}
                  </>
                ),
              },
            ]}
          />
        )}
      </Load>
    </>
  );
}
