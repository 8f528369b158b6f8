/** The dialogs that protect and unprotect an instance, and that change its backup schedule and its deletion lock. */

import { useQuery } from "@tanstack/react-query";
import { CalendarClock, MapPin, ShieldCheck, ShieldOff } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "react-router-dom";
import { call, get, query, wait } from "../api/client";
import { messageOf } from "../api/live";
import { beginProtection, readInstance, setKeys, urlOf, withUndo } from "../api/steps";
import type { BackupStatus, GroupProtection, Instance, Lack, Named, Operation, Prerequisites } from "../api/types";
import * as urls from "../api/urls";
import { Action, DialogAction, type Values, notify } from "../components/actions";
import { Check, Input, Load, Notice, Select } from "../components/basics";
import { useScope } from "../context";
import { LOCK, SCHEDULE, SCHEDULES, THRESHOLD } from "../protection";
import { isTrue } from "../rights";
import "./instance.css";

type Identity = Pick<Instance, "name" | "project">;

/** The instance that a request names. With `ofStack`, the dialog speaks of its whole stack. */
interface Props {
  instance: Identity & Pick<Instance, "stack" | "status">;
  ofStack?: boolean;
}

const subjectOf = ({ instance, ofStack }: Props) => (ofStack ? `stack ${instance.stack}` : instance.name);

const RECOMMENDED_THRESHOLD = "30";

const read = async <T,>(url: string, project?: string) => (await get<T>(query(url, { project }))).data;

/** Read what is missing to protect a new instance that has its data in `pools`. */
export const readPrerequisites = async (project: string, pools: string[]) =>
  (await get<Prerequisites>(query(urls.prerequisites, { project, pools: pools.join(",") }))).data;

/**
 * Return an instance's protection. `use` separates the cache entries, so that a dialog does not start with stale data
 * that its page has read earlier.
 */
export function useProtection(instance: Identity, use: "page" | "dialog") {
  const { name, project } = instance;
  const { may } = useScope();
  const readAll = async () => {
    const [protection, projects, status] = await Promise.all([
      read<GroupProtection>(urls.instances.protection(name), project),
      read<Named[]>(urls.projects.expanded),
      may("view", "instances", project) ? read<BackupStatus>(urls.offsiteBackups.status, project) : undefined,
    ]);
    return {
      ...protection,
      project: projects.find((found) => found.name === project)?.config,
      backups: status?.subjects.filter((subject) => subject.kind === "instance" && subject.name === name) ?? [],
    };
  };
  const { data, error, refetch } = useQuery({
    // The events of instances and of backups both refresh what has this URL.
    queryKey: [urls.offsiteBackups.status, urlOf(instance), use],
    queryFn: readAll,
    gcTime: 0,
    refetchInterval: 30_000, // A backup becomes overdue without an event.
  });
  return { data, error, reload: refetch };
}

/** Missing prerequisites, each with the way to its remedy. */
export function Problems({ problems }: { problems: Lack[] }) {
  const { isAdmin, link } = useScope();
  const switchOn = () => call("PATCH", urls.server.root, { config: { [THRESHOLD]: RECOMMENDED_THRESHOLD } });
  const remedies: Partial<Record<Lack["kind"], ReactNode>> = {
    members: <Link to={link("/cluster")}>Open the cluster's page.</Link>,
    target: <Link to={link("/backup-targets")}>Add one.</Link>,
    project: <Link to={link("/projects")}>Change its restrictions.</Link>,
    threshold: <Action label="Switch it on" run={switchOn} />,
  };
  return problems.map(({ kind, message }) => (
    <Notice key={message} kind="warn">
      {message} {remedies[kind] && (isAdmin ? remedies[kind] : "Ask an administrator.")}
    </Notice>
  ));
}

/** Say what failover costs. */
export function FailoverCost() {
  return (
    <small>
      A protected instance runs only with a quorum, and is killed if its member loses contact with the cluster, so that
      it cannot run twice. Except on Ceph, the replica takes as much space as the instance, and a failover loses the
      last seconds of writes.
    </small>
  );
}

/** Tell the user how the first replica and the first backup have turned out. Both can take long. */
export function reportProtection({ name, project }: Identity, operation: Operation): void {
  void wait(operation.id, project).then(
    ({ metadata }) => (metadata?.warnings as string[]).forEach((warning) => notify("warn", warning)),
    (error) => notify("bad", `The protection of ${name} is not complete: ${messageOf(error)}`),
  );
}

const protect = async (instance: Identity, { text, flag }: Values) =>
  reportProtection(instance, await beginProtection(instance, { address: text("address"), for_stack: flag("stack") }));

/** A button with its dialog. The instance may be in another project than the selected one. */
export function Protect({ instance, ofStack }: Props) {
  const name = subjectOf({ instance, ofStack });
  if (!useScope().onInstance("can_edit", instance.name, instance.project)) return null;
  return (
    <DialogAction
      label="Protect"
      icon={ShieldCheck}
      name={`Protect ${name}`}
      hidden={instance.status === "Error"} // No replica and no backup can be made while its member is offline.
      title={`Protect ${name}`}
      done={`Saved the protection of ${name}`}
      run={(values) => protect(instance, values)}
    >
      <ProtectFields instance={instance} ofStack={ofStack} />
    </DialogAction>
  );
}

function Others({ instance, ofStack, now }: Props & { now: GroupProtection }) {
  if (ofStack) return <p className="names">{now.instances.join(", ")}</p>;
  const others = now.instances.filter((other) => other !== instance.name).join(", ");
  const tie = now.stack ? `Its stack ${now.stack} is protected as a whole` : `It shares volumes with ${others}`;
  return others && <Notice kind="info">{`${tie}, so this also applies to ${others}.`}</Notice>;
}

function ProtectFields({ instance, ofStack }: Props) {
  const mayForward = useScope().may("edit", "networks", instance.project);
  return (
    <Load from={useProtection(instance, "dialog")}>
      {(now) => (
        <>
          <p>
            {ofStack ? "The stack" : instance.name} starts on another member if its own member fails. It is backed up
            now, and then daily unless it has another schedule.
          </p>
          <Others {...{ instance, ofStack, now }} />
          <Problems problems={[...now.missing.failover, ...now.missing.backups]} />
          <FailoverCost />
          {now.addresses.length > 0 && <p>It keeps its fixed address, {now.addresses[0].address}.</p>}
          {mayForward && !now.addresses.length && <AddressFields now={now} />}
        </>
      )}
    </Load>
  );
}

function AddressFields({ now, required }: { now: GroupProtection; required?: boolean }) {
  return (
    <>
      <Input
        label="Fixed address"
        name="address"
        required={required}
        help={`${required ? "An" : "Optional: an"} unused address of the members' subnet. The address leads to the instance's published ports on any member. If the instance publishes no port, the address leads to all ports. This needs an overlay network`}
      />
      {now.stack && (
        <Check label="Give the address the published ports of the whole stack" name="stack" defaultChecked />
      )}
    </>
  );
}

/** Gives a fixed address to an instance that is already protected, by protecting it again. */
export function AddFixedAddress({ instance, ofStack, now }: Props & { now: GroupProtection }) {
  const name = subjectOf({ instance, ofStack });
  if (!useScope().may("edit", "networks", instance.project)) return null;
  return (
    <DialogAction
      label="Add fixed address"
      icon={MapPin}
      submit="Add"
      title={`Add a fixed address to ${name}`}
      done={`Added the fixed address of ${name}`}
      run={(values) => protect(instance, values)}
    >
      <AddressFields now={now} required />
      <Problems problems={now.missing.failover} />
      {!now.missing.backups.length && (
        <p>{ofStack ? "The stack" : name} is also backed up now, and then daily unless it has another schedule.</p>
      )}
    </DialogAction>
  );
}

export function Unprotect({ instance, ofStack, now }: Props & { now: GroupProtection }) {
  const { name, project } = instance;
  const subject = subjectOf({ instance, ofStack });
  const mayForward = useScope().may("edit", "networks", project);
  const addresses = now.addresses.map((fixed) => fixed.address).join(", ");
  return (
    <DialogAction
      label="Unprotect"
      icon={ShieldOff}
      name={`Unprotect ${subject}`}
      title={`Unprotect ${subject}`}
      done={`Switched off the failover of ${subject}`}
      run={({ flag }) =>
        call("DELETE", query(urls.instances.protection(name), { project, addresses: String(flag("addresses")) }))
      }
    >
      <p>
        {ofStack ? "The stack" : name} no longer fails over, and its replica is deleted. Its backups and their schedule
        are kept.
      </p>
      <Others {...{ instance, ofStack, now }} />
      {mayForward && addresses && <Check label={`Also delete the fixed address ${addresses}`} name="addresses" />}
    </DialogAction>
  );
}

/** The settings that do not need a cluster. `group` names the instances that are backed up together. */
export function BackupsAndLock({ instance, group }: { instance: Instance; group: string[] }) {
  const own = instance.config[SCHEDULE] ?? "";
  const isLocked = isTrue(instance.expanded_config[LOCK]);
  const save = ({ text, flag }: Values) =>
    withUndo(async (undo) => {
      for (const name of text("schedule") === own ? [] : group)
        await setKeys(await readInstance({ ...instance, name }), { [SCHEDULE]: text("schedule") }, undo);
      if (flag("lock") !== isLocked) await setKeys(instance, { [LOCK]: String(flag("lock")) }, undo);
    });
  return (
    <DialogAction
      label="Backup schedule and deletion lock"
      icon={CalendarClock}
      submit="Save"
      title={`Backup schedule and deletion lock of ${instance.name}`}
      done={`Saved the settings of ${instance.name}`}
      run={save}
    >
      <Select
        label="Backups"
        name="schedule"
        help={group.length > 1 ? `The schedule is set for ${group.join(", ")}` : undefined}
        options={[
          ["", "As its profiles, project or server say"],
          ...Object.entries(SCHEDULES),
          ...(own && !SCHEDULES[own] ? [own] : []),
        ]}
        defaultValue={own}
      />
      <Check label="Lock it against deletion" name="lock" defaultChecked={isLocked} />
    </DialogAction>
  );
}
