/** The pages of storage pools and custom volumes. */

import { call, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { Pool, Server, Volume } from "../api/types";
import * as urls from "../api/urls";
import { Badge, Facts, Select } from "../components/basics";
import { useNames, useScope, useTargets } from "../context";
import { Snapshots } from "./Snapshots";
import { BackupsOf } from "./backups";
import { useMemberChoice } from "./configuration";
import { Create, DESCRIPTION, DetailPage, ListPage, USED_BY } from "./resource";

export function Pools() {
  return (
    <ListPage<Pool>
      title="Pools"
      url={urls.pools.all}
      name={(row) => row.name}
      to={(row) => path`/pools/${row.name}`}
      columns={[
        { title: "Driver", text: (row) => row.driver },
        { title: "Status", text: (row) => row.status, render: (row) => <Badge>{row.status}</Badge> },
        DESCRIPTION,
        USED_BY,
      ]}
      purpose="Instances and volumes keep their files in a storage pool."
      actions={useScope().isAdmin && <CreatePool />}
    />
  );
}

export function CreatePool() {
  const drivers = useApi<Server>(urls.server.root).data?.environment?.storage_supported_drivers?.map(
    (driver) => driver.Name,
  ) ?? ["dir"];
  return (
    <Create
      noun="pool"
      entity="storage-pool"
      run={(body, { text }) => call("POST", urls.pools.all, { ...body, driver: text("driver") })}
    >
      <Select label="Driver" name="driver" options={drivers} />
    </Create>
  );
}

export function PoolDetail() {
  const [name] = useNames();
  const url = useScope().api(urls.pools.one(name));
  const pool = useApi<Pool>(url).data;
  const [target, control] = useMemberChoice();
  return (
    <DetailPage
      noun="pool"
      name={name}
      parent={["Pools", "/pools"]}
      base={path`/pools/${name}`}
      url={url}
      editUrl={query(url, { target })}
      above={
        <>
          <Facts
            items={[
              ["Driver", pool?.driver],
              ["Status", pool && <Badge>{pool.status}</Badge>],
            ]}
          />
          {control}
        </>
      }
      entity="storage-pool"
      fields={["description", "config"]}
      consequence="Its storage is released on every member."
    />
  );
}

/** Stands for the member in the path of a volume that has none, because it is shared or the server is standalone. */
const NO_MEMBER = "none";

export function Volumes() {
  const { api, isClustered, may } = useScope();
  const pools = useApi<Pool[]>(api(urls.pools.all, { recursion: 1 })).data ?? [];
  const targets = useTargets();
  return (
    <ListPage<Volume>
      title="Volumes"
      url={urls.volumes.all}
      filter={(row) => row.type === "custom" && !row.name.includes("/")}
      name={(row) => row.name}
      to={(row) => path`/volumes/${row.pool}/${row.location || NO_MEMBER}/${row.name}`}
      columns={[
        { title: "Pool", text: (row) => row.pool },
        ...(isClustered ? [{ title: "Member", text: (row: Volume) => row.location }] : []),
        { title: "Size limit", text: (row) => row.config.size ?? "", minor: true },
        DESCRIPTION,
        USED_BY,
      ]}
      purpose="A custom volume holds data independently of the instances to which it is attached."
      actions={
        may("create", "storage_volumes") && (
          <Create
            noun="volume"
            entity="storage-volume"
            run={(body, { text }) =>
              call("POST", api(urls.volumes.inPool(text("pool")), { target: text("target") }), body)
            }
          >
            <Select label="Pool" name="pool" required options={pools.map((pool) => pool.name)} />
            {targets.length > 0 && <Select label="Member" name="target" options={[["", "This member"], ...targets]} />}
          </Create>
        )
      }
    />
  );
}

export function VolumeDetail() {
  const [pool, member, name] = useNames();
  const url = urls.volumes.one(pool, name);
  const target = member === NO_MEMBER ? undefined : member;
  return (
    <DetailPage
      noun="volume"
      kind="storage_volumes"
      name={name}
      parent={["Volumes", "/volumes"]}
      base={path`/volumes/${pool}/${member}/${name}`}
      url={useScope().api(url, { target })}
      entity="storage-volume"
      fields={["description", "config"]}
      above={
        <Facts
          items={[
            ["Pool", pool],
            ["Member", target],
          ]}
        />
      }
      sections={[{ label: "Backups", path: "backups", element: <BackupsOf kind="volume" name={name} pool={pool} /> }]}
      consequence="All its files and snapshots are deleted."
      below={<Snapshots url={url} noun="volume" name={name} target={target} />}
    />
  );
}
