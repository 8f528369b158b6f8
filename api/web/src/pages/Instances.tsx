import { useState } from "react";
import { Link } from "react-router-dom";
import { path } from "../api/client";
import { useApi, useReadings } from "../api/live";
import type { Instance, InstanceState } from "../api/types";
import * as urls from "../api/urls";
import { Endpoints } from "../components/Endpoints";
import { PowerActions } from "../components/PowerActions";
import { type Column, Table } from "../components/Table";
import { Badge, Empty, Load, Page } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";
import { isActive, isVm, statusOf } from "../instances";
import { addressesOf, endpointsOf, usageBetween } from "../usage";

const MAX_ADDRESSES = 4;
/** Puts the rows of each stack below a heading. */
export const BY_STACK = {
  name: (row: { stack?: string }) => row.stack ?? "",
  heading: (name: string) => (name ? `Stack ${name}` : "In no stack"),
};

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
