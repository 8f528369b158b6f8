import { useState } from "react";
import { Link } from "react-router-dom";
import { call, path } from "../api/client";
import { messageOf, useApi, useReadings } from "../api/live";
import type { Image, Instance, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Endpoints } from "../components/Endpoints";
import { type Column, Table } from "../components/Table";
import { Action, DialogAction, TrashHint } from "../components/actions";
import { Badge, Check, Empty, Load, Page } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";
import { isTrue } from "../rights";
import { addressesOf, endpointsOf, usageBetween } from "../usage";

/** Browsers open six connections to a server, and each waiting request holds one. The page needs the others. */
const CONCURRENCY = 4;
const SHUTDOWN_SECONDS = 60;
const MAX_ADDRESSES = 4;
/** Puts the rows of each stack below a heading. */
export const BY_STACK = {
  name: (row: { stack?: string }) => row.stack ?? "",
  heading: (name: string) => (name ? `Stack ${name}` : "In no stack"),
};

export const isActive = (instance: Instance) => ["Running", "Ready", "Frozen"].includes(instance.status);
const isRestarting = (instance: Instance) => instance.status !== "Error" && !!instance.failure?.is_restarting;
/** A stop also ends the restarts of an instance, and the warning about a protected one that is down. */
const isStoppable = (instance: Instance) =>
  isActive(instance) ||
  isRestarting(instance) ||
  (instance.status === "Stopped" && !!instance.failure && isTrue(instance.expanded_config["cluster.failover"]));
export const statusOf = (instance: Instance) => (isRestarting(instance) ? "Restarting" : instance.status);
export const isVm = ({ type }: Instance | Image) => type === "virtual-machine";
export const typeLabel = (one: Instance | Image) => (isVm(one) ? "Virtual machine" : "Container");

/** Run `work` for all instances, and then fail with every error. */
async function forEach(instances: Instance[], work: (instance: Instance) => Promise<unknown>): Promise<void> {
  const queue = [...instances];
  const errors: string[] = [];
  const worker = async () => {
    for (let next; (next = queue.shift());) {
      const { name } = next;
      await work(next).catch((error) => errors.push(`${name}: ${messageOf(error)}`));
    }
  };
  await Promise.all(Array.from({ length: CONCURRENCY }, worker));
  if (errors.length) throw new Error(errors.join("\n"));
}

/** The buttons that start, stop and delete one or more instances. Each skips those to which it does not apply. */
export function PowerActions({ instances, onDeleted }: { instances: Instance[]; onDeleted?: () => void }) {
  const { api, onInstance } = useScope();
  const operable = instances.filter((one) => onInstance("can_update_state", one.name));
  const deletable = instances.filter(
    (one) => onInstance("can_delete", one.name) && (!isActive(one) || operable.includes(one)),
  );
  const active = operable.filter(isActive);
  const startable = operable.filter((one) => ["Stopped", "Frozen"].includes(one.status));
  const subject = (some: Instance[]) =>
    some.length === 1 ? `instance ${some[0].name}` : format.count(some.length, "instance");
  const names = (some: Instance[]) =>
    some.length > 1 && <p className="names">{some.map((one) => one.name).join(", ")}</p>;
  const change = ({ name }: Instance, action: string, force = false) =>
    call("PUT", api(urls.instances.state(name)), { action, force, timeout: SHUTDOWN_SECONDS });
  const remove = async (instance: Instance) => {
    // The server would refuse only after the instance has been killed.
    if (isTrue(instance.expanded_config["security.protection.delete"]))
      throw new Error("It is locked against deletion. On its page, remove the lock under Protection first");
    const needsStop = isActive(instance) || isRestarting(instance);
    if (needsStop) await change(instance, "stop", true);
    if (!(needsStop && instance.ephemeral)) await call("DELETE", api(urls.instances.one(instance.name)));
  };
  return (
    <>
      {operable.length > 0 && (
        <Action
          label="Start"
          disabled={!startable.length}
          run={() => forEach(startable, (one) => change(one, one.status === "Frozen" ? "unfreeze" : "start"))}
        />
      )}
      {operable.length > 0 &&
        Object.entries({ Restart: active, Stop: operable.filter(isStoppable) }).map(([label, some]) => (
          <DialogAction
            key={label}
            label={label}
            title={`${label} ${subject(some)}?`}
            disabled={!some.length}
            run={({ flag }) => forEach(some, (one) => change(one, label.toLowerCase(), flag("force")))}
          >
            {names(some)}
            <Check name="force" label="Kill the processes instead of shutting down cleanly" />
          </DialogAction>
        ))}
      {deletable.length > 0 && (
        <DialogAction
          label="Delete"
          kind="danger"
          title={`Delete ${subject(deletable)}?`}
          done={`Deleted ${subject(deletable)}`}
          run={() => forEach(deletable, remove).then(onDeleted)}
        >
          {names(deletable)}
          <p>
            {deletable.some(isActive) && "Running processes are killed. "}All files and snapshots are deleted.{" "}
            {deletable.some((one) => one.ephemeral) ? "An ephemeral instance cannot be restored." : <TrashHint />}
          </p>
        </DialogAction>
      )}
    </>
  );
}

/** Return the columns for what causes no events. It is sampled while instances run, and less often if many do. */
function useStateColumns(running: number): Column<Instance>[] {
  const { api } = useScope();
  const [hasRates, setHasRates] = useState(false);
  const loaded = useApi<{ name: string; state: InstanceState }[]>(
    running ? api(urls.instances.states) : null,
    hasRates ? Math.max(10, running / 10) : 2,
  );
  const [first, second] = useReadings(loaded, 2);
  if (second && !hasRates) setHasRates(true);
  const [latest, before, after] = [loaded, first, second].map(
    (reading) => new Map(reading?.data?.map(({ name, state }) => [name, state])),
  );
  const stateOf = (row: Instance) => (isActive(row) ? latest.get(row.name) : undefined);
  const cpuOf = (row: Instance) => {
    const [old, now] = [before.get(row.name), after.get(row.name)];
    return stateOf(row) && old && now && usageBetween(old, now, second.at - first.at).cpu;
  };
  const figure = (title: string, number: (row: Instance) => number | undefined, show: (value: number) => string) => ({
    title,
    number,
    minor: true,
    render: (row: Instance) => number(row) !== undefined && <span className="figure">{show(number(row)!)}</span>,
  });
  const healthOf = (row: Instance) => stateOf(row)?.health?.status ?? "";
  return [
    {
      title: "Reached at",
      text: (row) =>
        [...endpointsOf(row, stateOf(row)).map(({ text }) => text), ...addressesOf(stateOf(row))].join(" "),
      render: (row) => <Endpoints instance={row} state={stateOf(row)} limit={MAX_ADDRESSES} />,
      minor: true,
    },
    figure("CPU", cpuOf, format.percent),
    figure("Memory", (row) => stateOf(row)?.memory.usage, format.bytes),
    { title: "Health", text: healthOf, render: (row) => healthOf(row) && <Badge>{healthOf(row)}</Badge>, minor: true },
  ];
}

export function Instances() {
  const { api, link, isClustered, may, onInstance } = useScope();
  const loaded = useApi<Instance[]>(api(urls.instances.all, { recursion: 1 }));
  const stateColumns = useStateColumns(loaded.data?.filter(isActive).length ?? 0);
  const hasActions = ({ name }: Instance) => onInstance("can_update_state", name) || onInstance("can_delete", name);
  const launch = may("create", "instances") && (
    <Link className="button primary" to={link("/launch")}>
      Launch instance
    </Link>
  );
  return (
    <Page title="Instances" actions={launch}>
      <Load from={loaded}>
        {(instances) => (
          <Table
            label="instances"
            rows={instances}
            id={(row) => row.name}
            searchable
            keywords={(row) => [row.description, row.config["image.description"], row.stack, ...row.profiles].join(" ")}
            group={instances.some((row) => row.stack) ? BY_STACK : undefined}
            bulk={instances.some(hasActions) ? (rows) => <PowerActions instances={rows} /> : undefined}
            empty={<Empty title="No instances yet">{launch && "Launch the first one from an image."}</Empty>}
            columns={[
              {
                title: "Name",
                text: (row) => row.name,
                render: (row) => (
                  <>
                    <Link to={link(path`/instances/${row.name}`)}>{row.name}</Link>
                    <small className="subtitle">{row.description || row.config["image.description"]}</small>
                  </>
                ),
              },
              {
                title: "Status",
                text: statusOf,
                render: (row) => (
                  <>
                    <Badge>{statusOf(row)}</Badge>
                    {row.failure && <small className="subtitle">{row.failure.reason}</small>}
                  </>
                ),
              },
              ...(isClustered ? [{ title: "Member", text: (row: Instance) => row.location }] : []),
              { title: "Type", text: (row) => (isVm(row) ? "VM" : "Container"), minor: true },
              ...stateColumns,
            ]}
          />
        )}
      </Load>
    </Page>
  );
}
