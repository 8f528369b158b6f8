/** What the dialogs that create pools and networks share. */

import { type ReactNode, useState } from "react";
import { call, get, query } from "../api/client";
import { hasStatus, messageOf, useApi, useLive } from "../api/live";
import type { Config, Devices, FreeDevices, Member } from "../api/types";
import * as urls from "../api/urls";
import { type Values, notify } from "../components/actions";
import { Check, Load } from "../components/basics";
import { KeysForm } from "../components/keys";
import { useScope } from "../context";
import type { Step } from "../provision";
import "./provisioning.css";

/** Create a pool or a network. After a failure, the definitions that this has made are deleted. */
export async function createOnMembers(all: string, objectUrl: string, body: object, steps: Step[]): Promise<void> {
  const status = () =>
    get<{ status: string }>(objectUrl).then(
      ({ data }) => data.status,
      (error) => (hasStatus(error, 404) ? "" : Promise.reject(error)),
    );
  const defined = steps.length > 1 ? (await get<string[]>(all)).data : [];
  const name = (url: string) => url.split("?")[0];
  if (defined.map(name).includes(name(objectUrl))) throw new Error("This name is taken. Choose another name");
  let isDefined = false;
  try {
    for (const { target, config } of steps) {
      await call("POST", query(all, { target }), { ...body, config });
      isDefined = true;
    }
  } catch (error) {
    try {
      if (isDefined && (await status()) === "Pending") await call("DELETE", objectUrl);
    } catch (cleanup) {
      throw new Error(`${messageOf(error)}. If it is listed as pending, delete it: ${messageOf(cleanup)}`);
    }
    throw error;
  }
}

interface RowsProps {
  children: (row: MemberRow) => ReactNode;
}

export interface MemberRow {
  /** The name, or "" for a standalone server. */
  member: string;
  /** Completes the labels of its fields. */
  suffix: string;
  devices?: FreeDevices;
  /** Why `devices` is missing, or "". */
  problem: string;
}

/** A row of fields for each member that has pools and networks. `membersOf` returns those members from the form. */
export function MemberRows({ children }: RowsProps) {
  const { isClustered } = useScope();
  const members = useApi<Member[]>(isClustered ? urls.members.expanded : null);
  const offline = useLive((live) => live.health)?.offline ?? [];
  if (!isClustered) return <Row member="" isOnline render={children} />;
  return (
    <Load from={members}>
      {(all) => (
        <div className="member-rows">
          {all
            .filter((member) => !member.roles.includes("witness"))
            .map(({ server_name: name, status }) => (
              <Row
                key={name}
                member={name}
                isOnline={status !== "Offline" && !offline.includes(name)}
                render={children}
              />
            ))}
        </div>
      )}
    </Load>
  );
}

export function membersOf({ form }: Values): string[] {
  if (!form.has("member")) throw new Error("The members have not been loaded yet. Try again");
  return form.getAll("member").map(String);
}

function Row({ member, isOnline, render }: { member: string; isOnline: boolean; render: RowsProps["children"] }) {
  const { data, error } = useApi<FreeDevices>(isOnline ? query(urls.server.freeDevices, { target: member }) : null);
  const problem = !isOnline
    ? "This member is offline, and catches up later"
    : data
      ? ""
      : (error?.message ?? "Looking…");
  return (
    <div className="member-row">
      <input type="hidden" name="member" value={member} />
      {render({ member, suffix: member && ` on ${member}`, devices: data, problem })}
    </div>
  );
}

/** Further configuration keys, which `advancedOf` returns from the form. */
export function Advanced({ entity }: { entity: string }) {
  const [config, setConfig] = useState<Config>({});
  return (
    <details className="advanced">
      <summary>Advanced</summary>
      <input type="hidden" name="advanced" value={JSON.stringify(config)} />
      <KeysForm entity={entity} config={config} onChange={setConfig} />
    </details>
  );
}

export const advancedOf = ({ text }: Values): Config => JSON.parse(text("advanced") || "{}");

/** A checkbox that adds a new pool or network to the default profile. It is shown unless a device there `matches`. */
export function UseByDefault({ matches }: { matches: (device: Config) => boolean }) {
  const { api, may } = useScope();
  const isAllowed = may("view", "profiles") && may("edit", "profiles");
  const profile = useApi<{ devices: Devices }>(isAllowed ? api(urls.profiles.one("default")) : null).data;
  if (!profile || Object.values(profile.devices).some(matches)) return null;
  return <Check label="Use it for new instances, through the default profile" name="default" defaultChecked />;
}

/** Add devices to the default profile if the form asks for it. A failure does not undo the creation. */
export async function addToProfile({ flag }: Values, profileUrl: string, devices: Devices): Promise<void> {
  if (!flag("default")) return;
  await call("PATCH", profileUrl, { devices }).catch((error) =>
    notify("warn", `The pool or network was created, but not added to the default profile: ${messageOf(error)}`),
  );
}
