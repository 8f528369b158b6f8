/** The dialog that sets an instance's failover, backups and fixed address, and the checks before that. */

import { useQuery } from "@tanstack/react-query";
import { useState } from "react";
import { Link } from "react-router-dom";
import { call, get, query, start } from "../api/client";
import { messageOf } from "../api/live";
import { readInstance, setKeys, urlOf, withUndo } from "../api/steps";
import type {
  BackupStatus,
  Instance,
  Listener,
  Named,
  Network,
  Pool,
  Server,
  StorageDriver,
  Volume,
} from "../api/types";
import * as urls from "../api/urls";
import { Action, DialogAction, type Values, notify } from "../components/actions";
import { Check, Input, Load, Notice, Select } from "../components/basics";
import { useScope } from "../context";
import * as protection from "../protection";
import { FAILOVER, KEEP, SCHEDULE, SCHEDULES, THRESHOLD, isScheduled } from "../protection";
import { isTrue } from "../rights";
import "./instance.css";

type Identity = Pick<Instance, "name" | "project">;
type Scope = ReturnType<typeof useScope>;

const RECOMMENDED_THRESHOLD = "30";

const read = async <T,>(url: string, project?: string) => (await get<T>(query(url, { project }))).data;

/** Read what failover and backups in a project depend on. */
export async function readPrerequisites({ isAdmin, isClustered, may }: Scope, project: string) {
  const [members, pools, drivers, server, projects, status, targets] = await Promise.all([
    isClustered ? read<string[]>(urls.members.all) : [],
    may("view", "profiles", project) ? read<Pool[]>(urls.pools.expanded, project) : [],
    read<StorageDriver[]>(urls.server.storageDrivers),
    isAdmin ? read<Server>(urls.server.root) : undefined,
    read<Named[]>(urls.projects.expanded),
    may("view", "instances", project) ? read<BackupStatus>(urls.offsiteBackups.status, project) : undefined,
    isAdmin ? read<string[]>(urls.backupTargets.all) : undefined,
  ]);
  const subjects = status?.subjects ?? [];
  return {
    members: members.length,
    pools,
    drivers,
    server: server?.config,
    project: projects.find((one) => one.name === project)?.config,
    hasTarget: targets ? targets.length > 0 : subjects.length ? subjects.some((one) => one.target) : undefined,
    subjects,
  };
}

/** Read an instance's first overlay, which usually has its default route, with its addresses and their forwards. */
async function readOverlay({ name, project, expanded_devices: devices }: Instance) {
  const networks = await read<Network[]>(urls.networks.expanded, project);
  const network = Object.keys(devices)
    .sort()
    .map((device) => devices[device].network)
    .find((wanted) => networks.some((one) => one.name === wanted && one.type === "overlay"));
  if (!network) return undefined;
  const [leases, forwards] = await Promise.all([
    read<{ hostname: string; address: string }[]>(urls.networks.leases(network), project),
    read<Listener[]>(urls.listeners(network, "forwards").expanded, project),
  ]);
  const addresses = leases.filter((one) => one.hostname === name).map((one) => one.address);
  return { network, addresses, forward: forwards.find((one) => addresses.includes(one.config.target_address)) };
}

/** Read an instance's protection. `group` has the instance, and then those that share its local volumes. */
async function readProtection(scope: Scope, identity: Identity) {
  const { name, project } = identity;
  const { may } = scope;
  const [instance, known, volumes] = await Promise.all([
    readInstance(identity),
    readPrerequisites(scope, project),
    may("view", "storage_volumes", project) ? read<Volume[]>(urls.volumes.custom, project) : [],
  ]);
  const own = volumes.filter((one) => one.used_by.some((url) => protection.instanceAt(url, project) === name));
  const names = protection.groupOf(own, volumes, known, project).filter((one) => one !== name);
  const others = await Promise.all(names.map((other) => readInstance({ name: other, project })));
  const seesForwards =
    may("edit", "networks", project) || (project === scope.project && scope.hasOwnNetworks && may("view", "networks"));
  return {
    ...known,
    group: [instance, ...others],
    backups: known.subjects.filter((one) => one.kind === "instance" && one.name === name),
    overlay: seesForwards ? await readOverlay(instance) : undefined,
  };
}
type Protection = Awaited<ReturnType<typeof readProtection>>;

/** Return an instance's protection. `use` keeps a dialog from starting with what its page has read earlier. */
export function useProtection(instance: Identity, use: "page" | "dialog") {
  const scope = useScope();
  const { data, error, refetch } = useQuery({
    // The events of instances and of backups both refresh what has this URL.
    queryKey: [urls.offsiteBackups.status, urlOf(instance), use],
    queryFn: () => readProtection(scope, instance),
    gcTime: 0,
    refetchInterval: 30_000, // A backup becomes overdue without an event.
  });
  return { data, error, reload: refetch };
}

const devicesOf = ({ group }: Protection) => group.map((one) => one.expanded_devices);

/** Missing prerequisites, each with the way to its remedy. */
export function Problems({ problems }: { problems: protection.Problem[] }) {
  const { isAdmin, link } = useScope();
  const switchOn = () => call("PATCH", urls.server.root, { config: { [THRESHOLD]: RECOMMENDED_THRESHOLD } });
  const remedies = {
    members: <Link to={link("/cluster")}>Add members.</Link>,
    targets: <Link to={link("/backup-targets")}>Add one.</Link>,
    threshold: <Action label="Switch it on" run={switchOn} />,
  };
  return problems.map(({ text, remedy }) => (
    <Notice key={text} kind="warn">
      {text} {remedy && (isAdmin ? remedies[remedy] : "Ask an administrator.")}
    </Notice>
  ));
}

/** Say what failover costs. */
export function FailoverCost({ threshold }: { threshold?: string }) {
  return (
    <small>
      It then runs only with a quorum, and is killed after {Number(threshold) ? `${threshold} seconds` : "a while"}{" "}
      without one. Except on Ceph, its replica takes the same space again, and a failover loses the last seconds of
      writes.
    </small>
  );
}

async function save(scope: Scope, identity: Identity, { text, flag, form }: Values): Promise<void> {
  if (!form.has("schedule")) throw new Error("Its settings have not been loaded yet. Try again");
  const { project } = identity;
  const now = await readProtection(scope, identity);
  const choice = { failover: flag("failover"), schedule: text("schedule"), keep: flag("keep") };
  const changes = protection.protectionKeys(now.group, choice);
  const isRescheduled = changes.some((keys) => isScheduled(keys[SCHEDULE]));
  protection.refuse([
    ...(changes.some((keys) => isTrue(keys[FAILOVER])) ? protection.failoverProblems(now, devicesOf(now)) : []),
    ...(isRescheduled ? protection.backupProblems(now) : []),
  ]);
  await withUndo(async (undo) => {
    for (const [index, instance] of now.group.entries()) await setKeys(instance, changes[index], undo);
    const address = text("address");
    const old = now.overlay?.forward?.listen_address ?? "";
    if (!now.overlay || !form.has("address") || address === old) return;
    const forwards = urls.listeners(now.overlay.network, "forwards");
    const remove = (listen: string) => call("DELETE", query(forwards.one(listen), { project }));
    if (address) {
      const target = now.overlay.addresses.find((one) => one.includes(":") === address.includes(":"));
      if (!target) throw new Error(`${identity.name} has no address of that IP version on ${now.overlay.network}`);
      const body = { listen_address: address, description: identity.name, config: { target_address: target } };
      await call("POST", query(forwards.all, { project }), body);
      undo(`delete the forward ${address}`, () => remove(address));
    }
    if (old) await remove(old);
  });
  if (!isRescheduled || !scope.onInstance("can_manage_backups", "*", project)) return;
  for (const { name } of now.group) {
    if (now.subjects.some((one) => one.kind === "instance" && one.name === name && one.status === "OK")) continue;
    await start("POST", query(urls.offsiteBackups.all, { project }), { kind: "instance", name }).catch((error) =>
      notify("warn", `The first backup of ${name} did not start: ${messageOf(error)}`),
    );
  }
}

/** A button with its dialog. The instance may be in another project than the selected one. */
export function Protect({ instance }: { instance: Identity }) {
  const scope = useScope();
  const { name, project } = instance;
  if (!scope.onInstance("can_edit", name, project)) return null;
  return (
    <DialogAction
      label="Protect"
      name={`Protect ${name}`}
      submit="Save"
      title={`Protect ${name}`}
      done={`Saved the protection of ${name}`}
      run={(values) => save(scope, { name, project }, values)}
    >
      <Loader instance={instance} />
    </DialogAction>
  );
}

function Loader({ instance }: { instance: Identity }) {
  return <Load from={useProtection(instance, "dialog")}>{(now) => <Fields now={now} />}</Load>;
}

function Fields({ now }: { now: Protection }) {
  const { may } = useScope();
  const [{ project, config, expanded_config: expanded }, ...others] = now.group;
  const mayForward = may("edit", "networks", project);
  const noFailover = protection.failoverProblems(now, devicesOf(now));
  const noBackups = protection.backupProblems(now);
  const own = config[SCHEDULE] ?? "";
  const effective = now.backups[0]?.schedule ?? expanded[SCHEDULE];
  // Where nothing has been decided yet, everything that is possible is proposed.
  const isFresh = !expanded[FAILOVER] && !own;
  const [chosenFailover, setFailover] = useState<boolean>();
  const failover = chosenFailover ?? (isTrue(expanded[FAILOVER]) || (isFresh && !noFailover.length));
  const [schedule, setSchedule] = useState(isFresh && !effective && !noBackups.length ? "@daily" : own);
  const inherited = own
    ? "As its profiles, project or server say"
    : `As inherited: ${SCHEDULES[effective] ?? (effective || "none")}`;
  return (
    <>
      {others.length > 0 && (
        <Notice kind="info">
          It shares volumes with {others.map((one) => one.name).join(", ")}. They fail over together, so failover and
          backups are set for all of them.
        </Notice>
      )}
      <Check
        label="Fail over if its member fails"
        name="failover"
        checked={failover}
        onChange={(event) => setFailover(event.target.checked)}
      />
      <Problems problems={noFailover} />
      {failover && <FailoverCost threshold={now.server?.[THRESHOLD]} />}
      <Select
        label="Backups"
        name="schedule"
        options={[["", inherited], ...Object.entries(SCHEDULES), ...(own && !SCHEDULES[own] ? [own] : [])]}
        value={schedule}
        onChange={(event) => setSchedule(event.target.value)}
      />
      <Problems problems={noBackups} />
      {mayForward && now.overlay && (
        <Input
          label="Fixed address"
          name="address"
          defaultValue={now.overlay.forward?.listen_address}
          help="An unused address of the members' subnet. All its ports lead to the instance, wherever that runs"
        />
      )}
      {mayForward && !now.overlay && (
        <small>For a fixed address, first put it on an overlay network: on its page, under Addresses.</small>
      )}
      <Check label="Prevent its deletion" name="keep" defaultChecked={isTrue(expanded[KEEP])} />
    </>
  );
}
