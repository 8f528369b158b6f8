/** The list of instances, which the pages of stacks and members show too. */

import { Box, Plus } from "lucide-react";
import { type ReactNode, useState } from "react";
import { Link } from "react-router-dom";
import { path } from "../api/client";
import { useApi, useLive, useReadings } from "../api/live";
import type { Instance, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Endpoints } from "../components/Endpoints";
import { PowerActions } from "../components/PowerActions";
import { StackActions } from "../components/StackActions";
import { type Column, Table } from "../components/Table";
import { Badge, Empty, Load, Page } from "../components/basics";
import { BY_STACK, StackName, StackStatus, nameInStack } from "../components/stackRows";
import { useScope } from "../context";
import * as format from "../format";
import { isActive, isVm, statusOf } from "../instances";
import { addressesOf, endpointsOf, usageBetween } from "../usage";

const MAX_ADDRESSES = 2;

/** Mark the instances of offline members as unreachable. A list that was read before the failure does not show that. */
export function useReachability(instances: Instance[]): Instance[] {
  const offline = useLive((live) => live.health?.offline);
  return instances.map((instance) =>
    offline?.includes(instance.location) ? { ...instance, status: "Error" } : instance,
  );
}

/**
 * Return functions that give figures which change without an event, such as usage. The figures are polled while
 * instances run, and less often if many run.
 */
export function useSamples(instances: Instance[]) {
  const { api } = useScope();
  const running = instances.filter(isActive).length;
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
  return {
    stateOf,
    healthOf: (row: Instance) => stateOf(row)?.health?.status ?? "",
    cpuOf: (row: Instance) => {
      const [old, now] = [before.get(row.name), after.get(row.name)];
      return stateOf(row) && old && now && usageBetween(old, now, second.at - first.at).cpu;
    },
  };
}

/** Return a column of figures. A stack shows the sum of its services. */
function figureColumn(
  title: string,
  number: (row: Instance) => number | undefined,
  show: (value: number) => string,
): Column<Instance> {
  const summary = (rows: Instance[]) => {
    const known = rows.flatMap((row) => number(row) ?? []);
    return known.length > 0 && <span className="figure">{show(known.reduce((sum, value) => sum + value))}</span>;
  };
  return { title, number, minor: true, summary, render: (row) => summary([row]) };
}

interface Props {
  /** Instances of the selected project. */
  instances: Instance[];
  label?: string;
  /** What all the instances have in common, so that the table need not show it. A stack is on one member. */
  within?: "member" | "stack";
  empty?: ReactNode;
}

export function InstanceTable({ instances, label = "instances", within, empty }: Props) {
  const { link, isClustered, onInstance } = useScope();
  const rows = useReachability(instances);
  const { stateOf, healthOf, cpuOf } = useSamples(rows);
  const hasActions = rows.some(({ name }) => onInstance("can_update_state", name) || onInstance("can_delete", name));
  const endpoints = (row: Instance) => (
    <Endpoints key={row.name} instance={row} state={stateOf(row)} limit={row.endpoints?.length ? MAX_ADDRESSES : 1} />
  );
  const member: Column<Instance> = {
    title: "Member",
    text: (row) => row.location,
    summary: ([row]) => row.location,
    minor: true,
  };
  return (
    <Table
      label={label}
      rows={rows}
      id={(row) => row.name}
      searchable={!within}
      keywords={(row) => [row.description, row.config["image.description"], ...row.profiles].join(" ")}
      nest={
        within === "stack"
          ? undefined
          : { ...BY_STACK, actions: (stack) => <StackActions instances={stack} layout="menu" /> }
      }
      bulk={hasActions && !within ? (selected) => <PowerActions instances={selected} among={rows} /> : undefined}
      actions={(row) => <PowerActions instances={[row]} layout="menu" menuName={`More actions for ${row.name}`} />}
      empty={empty}
      columns={[
        {
          title: "Name",
          text: nameInStack,
          render: (row) => (
            <>
              <Link to={link(path`/instances/${row.name}`)}>{row.name}</Link>
              <small className="subtitle">{row.description || row.config["image.description"]}</small>
            </>
          ),
          summary: (stack) => <StackName rows={stack} />,
        },
        {
          title: "Status",
          text: (row) => `${statusOf(row)} ${healthOf(row)}`,
          render: (row) => (
            <>
              <div className="row">
                <Badge>{statusOf(row)}</Badge>
                {healthOf(row) && <Badge>{healthOf(row)}</Badge>}
              </div>
              {row.failure && <small className="subtitle">{row.failure.reason}</small>}
            </>
          ),
          summary: (stack) => <StackStatus rows={stack} healthOf={healthOf} />,
        },
        ...(isClustered && !within ? [member] : []),
        { title: "Type", text: (row) => (isVm(row) ? "VM" : "Container"), summary: () => "Stack", minor: true },
        {
          title: "Reached at",
          text: (row) =>
            [...endpointsOf(row, stateOf(row)).map(({ text }) => text), ...addressesOf(stateOf(row))].join(" "),
          render: endpoints,
          summary: (stack) => stack.filter((row) => row.endpoints?.length).map(endpoints),
          minor: true,
        },
        figureColumn("CPU", cpuOf, format.percent),
        figureColumn("Memory", (row) => stateOf(row)?.memory.usage, format.bytes),
      ]}
    />
  );
}

export function Instances() {
  const { api, link, may } = useScope();
  const launch = may("create", "instances") && (
    <Link className="button primary" to={link("/launch")}>
      <Plus />
      Launch instance
    </Link>
  );
  const empty = (
    <Empty icon={Box} title="No instances yet">
      {launch && "Launch your first instance from an image."}
    </Empty>
  );
  return (
    <Page title="Instances" actions={launch}>
      <Load from={useApi<Instance[]>(api(urls.instances.all, { recursion: 1 }))}>
        {(instances) => <InstanceTable instances={instances} empty={empty} />}
      </Load>
    </Page>
  );
}
