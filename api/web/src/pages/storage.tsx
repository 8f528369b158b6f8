/** The pages of storage pools and custom volumes. */

import { ArrowRightLeft, Copy, Database, HardDrive, Plus } from "lucide-react";
import { useQueries } from "@tanstack/react-query";
import { useState } from "react";
import { useNavigate } from "react-router-dom";
import { call, get, path, query } from "../api/client";
import { useApi, useLive } from "../api/live";
import type { Named, Pool, PoolResources, StorageDriver, Volume, VolumeState } from "../api/types";
import * as urls from "../api/urls";
import { type ConfigField, ConfigFields } from "../components/ConfigFields";
import { DialogAction, type Values } from "../components/actions";
import { Ago, Badge, Check, Facts, Input, Meter, Notice, Select } from "../components/basics";
import { useNames, useScope, useTargets } from "../context";
import * as format from "../format";
import { EXISTING, OWN, creationSteps, filled, isDisk, poolConfig, preallocation } from "../provision";
import { Snapshots } from "./Snapshots";
import { BackupsOf } from "./backups";
import { useMemberChoice } from "./configuration";
import {
  Advanced,
  type MemberRow,
  MemberRows,
  UseByDefault,
  addToProfile,
  advancedOf,
  createOnMembers,
  membersOf,
} from "./provisioning";
import { DetailPage, ListPage, USED_BY } from "./resource";

/** Seconds between readings of the usage, whose changes cause no events. */
const USAGE_SECONDS = 30;

const useDrivers = () => useApi<StorageDriver[]>(urls.server.storageDrivers).data;

const share = (used: number, total: number) => ({
  fraction: used / total,
  text: `${format.bytes(used)} of ${format.bytes(total)}`,
});

/** Return the space of a pool on each member that is online, fullest first. A shared pool has one, named "". */
function usePoolSpace(pool: Pool) {
  const { api, isClustered } = useScope();
  const offline = useLive((live) => live.health)?.offline ?? [];
  const driver = useDrivers()?.find(({ name }) => name === pool.driver);
  const members = isClustered && !driver?.shared ? pool.locations.filter((member) => !offline.includes(member)) : [""];
  const results = useQueries({
    queries: members.map((target) => {
      const url = api(urls.pools.resources(pool.name), { target });
      return {
        queryKey: [url],
        queryFn: () => get<PoolResources>(url),
        enabled: driver !== undefined && pool.status !== "Pending",
        refetchInterval: 1000 * USAGE_SECONDS,
      };
    }),
  });
  const known = results.flatMap(({ data }, index) =>
    data ? [{ member: members[index], ...share(data.data.space.used ?? 0, data.data.space.total) }] : [],
  );
  return known.sort((a, b) => b.fraction - a.fraction);
}

function FullestMember({ pool }: { pool: Pool }) {
  const [fullest, ...others] = usePoolSpace(pool);
  if (!fullest) return null;
  return <Meter label={others.length ? `Fullest: ${fullest.member}` : fullest.member || "Used"} {...fullest} />;
}

function PoolSpace({ pool }: { pool: Pool }) {
  const spaces = usePoolSpace(pool).sort((a, b) => a.member.localeCompare(b.member));
  const offline = useLive((live) => live.health)?.offline ?? [];
  const isShared = spaces.some((space) => !space.member);
  const unknown = isShared ? [] : pool.locations.filter((member) => offline.includes(member));
  return (
    spaces.length > 0 && (
      <div className="grid limits card">
        {spaces.map((space) => (
          <Meter key={space.member} label={space.member ? `Used on ${space.member}` : "Used"} {...space} />
        ))}
        {unknown.map((member) => (
          <Meter key={member} label={`Used on ${member}`} text={`Unknown: ${member} is offline`} />
        ))}
      </div>
    )
  );
}

export function Pools() {
  return (
    <ListPage<Pool>
      title="Pools"
      icon={Database}
      url={urls.pools.all}
      name={(row) => row.name}
      to={(row) => path`/pools/${row.name}`}
      columns={[
        { title: "Driver", text: (row) => row.driver, minor: true },
        { title: "Status", text: (row) => row.status, render: (row) => <Badge>{row.status}</Badge> },
        { title: "Usage", render: (row) => <FullestMember pool={row} /> },
        { ...USED_BY, minor: true },
      ]}
      purpose="Instances and volumes keep their files in a storage pool."
      actions={useScope().isAdmin && <CreatePool />}
    />
  );
}

export function CreatePool() {
  const { api } = useScope();
  const drivers = useDrivers()?.filter((driver) => driver.installed);
  if (!drivers) return null;
  const create = async (values: Values) => {
    const { text } = values;
    const name = text("name");
    const driver = drivers.find((driver) => driver.name === text("driver"))!;
    const members = driver.shared ? [] : membersOf(values);
    const ceph = filled({ "ceph.cluster_name": text("ceph"), "ceph.osd.pool_name": text("osd") });
    const places = members.map((member) => text(`place/${member}`));
    const steps = creationSteps(
      { ...ceph, ...preallocation(driver, places), ...advancedOf(values) },
      members.map((member, at) => [member, poolConfig(places[at], text(`detail/${member}`))]),
    );
    const body = { name, driver: driver.name, description: text("description") };
    await createOnMembers(urls.pools.all, urls.pools.one(name), body, steps);
    await addToProfile(values, api(urls.profiles.one("default")), { root: { type: "disk", path: "/", pool: name } });
  };
  return (
    <DialogAction
      label="Create pool"
      icon={Plus}
      submit="Create"
      kind="primary"
      title="Create a pool"
      done="Created the pool"
      run={create}
    >
      <PoolFields drivers={drivers} />
    </DialogAction>
  );
}

function PoolFields({ drivers }: { drivers: StorageDriver[] }) {
  const [driver, setDriver] = useState(drivers.find((driver) => !driver.shared)!);
  const [places, setPlaces] = useState<Record<string, string>>({});
  const erased = Object.entries(places)
    .filter(([, place]) => isDisk(place))
    .map(([member, disk]) => (member ? `${disk} on ${member}` : disk))
    .join(", ");
  return (
    <>
      <Input label="Name" name="name" required />
      <Input label="Description" name="description" />
      <Select
        label="Driver"
        name="driver"
        help={driver.description}
        options={drivers.map(({ name, title }) => [name, title])}
        value={driver.name}
        onChange={({ target }) => {
          setDriver(drivers.find(({ name }) => name === target.value)!);
          setPlaces({});
        }}
      />
      {driver.name === "ceph" ? (
        <>
          <Input label="Ceph cluster" name="ceph" placeholder="ceph" />
          <Input label="OSD pool" name="osd" placeholder="As this pool's name" />
        </>
      ) : (
        <MemberRows>
          {(row) => (
            <PlaceChoice
              {...row}
              driver={driver}
              place={places[row.member] ?? OWN}
              onChange={(place) => setPlaces({ ...places, [row.member]: place })}
            />
          )}
        </MemberRows>
      )}
      {driver.takes_disk && (
        <small>Only blank disks are listed. A disk with partitions or a file system is never erased.</small>
      )}
      {/* Its key withdraws the consent when the disks change. A disk without a signature can still hold data. */}
      {erased && <Check key={erased} label={`Format ${erased}, and erase everything there`} required />}
      <UseByDefault matches={(device) => device.type === "disk" && device.path === "/"} />
      <Advanced entity="storage-pool" />
    </>
  );
}

function PlaceChoice({
  member,
  suffix,
  devices,
  problem,
  driver,
  place,
  onChange,
}: MemberRow & { driver: StorageDriver; place: string; onChange: (place: string) => void }) {
  const isDirectory = !driver.takes_disk;
  const disks = (isDirectory ? [] : (devices?.disks ?? [])).map((disk): [string, string] => [
    disk.path,
    [disk.path, format.bytes(disk.size), disk.model].filter(Boolean).join(" · "),
  ]);
  // Otherwise the field would show another choice than the one to which the user has consented.
  if (isDisk(place) && !disks.some(([disk]) => disk === place)) disks.push([place, place]);
  const name = `detail/${member}`;
  // The server's automatic size is meant for sparse files. Reserving it could fill the host's disk.
  const size = driver.preallocates
    ? { required: true, defaultValue: 10, help: "The space is reserved at once. The pool can grow later" }
    : { placeholder: "Automatic" };
  return (
    <>
      <Select
        label={`Storage${suffix}`}
        name={`place/${member}`}
        help={isDirectory ? undefined : problem || (disks.length ? undefined : "This host has no blank disk")}
        options={[
          [OWN, isDirectory ? "In the state directory" : "A file in the state directory"],
          ...disks,
          [EXISTING, `An existing ${driver.existing_storage}`],
        ]}
        value={place}
        onChange={(event) => onChange(event.target.value)}
      />
      {place === OWN && !isDirectory && (
        <Input
          key={driver.name}
          label="Size in GiB"
          aria-label={`Size in GiB${suffix}`}
          name={name}
          type="number"
          min={1}
          {...size}
        />
      )}
      {place === EXISTING && (
        <Input
          label="Name or path"
          aria-label={`Name or path${suffix}`}
          name={name}
          required
          pattern="(?!\s*/+dev/).*"
          title="To format a disk, choose it from the list"
        />
      )}
    </>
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
          {pool && <PoolSpace pool={pool} />}
          {control}
        </>
      }
      badge={pool && <Badge>{pool.status}</Badge>}
      subtitle={pool && `Storage pool with the driver ${pool.driver}`}
      entity="storage-pool"
      fields={["description", "config"]}
      consequence="The pool's storage is freed on every member."
    />
  );
}

/** Stands for the member in the path of a volume that has none, because it is shared or the server is standalone. */
const NO_MEMBER = "none";

export function Volumes() {
  const { isClustered, may } = useScope();
  return (
    <ListPage<Volume>
      title="Volumes"
      icon={HardDrive}
      url={urls.volumes.all}
      filter={(row) => row.type === "custom" && !row.name.includes("/")}
      name={(row) => row.name}
      to={(row) => path`/volumes/${row.pool}/${row.location || NO_MEMBER}/${row.name}`}
      columns={[
        { title: "Pool", text: (row) => row.pool },
        ...(isClustered ? [{ title: "Member", text: (row: Volume) => row.location, minor: true }] : []),
        { title: "Usage", render: (row) => <VolumeUsage pool={row.pool} volume={row} /> },
        { ...USED_BY, minor: true },
      ]}
      purpose="A custom volume holds data independently of the instances to which it is attached."
      actions={may("create", "storage_volumes") && <CreateVolume />}
    />
  );
}

interface VolumeProps {
  pool: string;
  volume: Omit<Volume, "pool">;
}

const memberOf = ({ location }: VolumeProps["volume"]) => (location === NO_MEMBER ? "" : location);

function VolumeUsage({ pool, volume }: VolumeProps) {
  const target = memberOf(volume);
  const isOffline = useLive((live) => live.health)?.offline.includes(target);
  const url = useScope().api(`${urls.volumes.one(pool, volume.name)}/state`, { target });
  const { data, error } = useApi<VolumeState>(isOffline ? null : url, USAGE_SECONDS);
  if (!data && !error && !isOffline) return <span className="muted">…</span>;
  if (!data) return <span className="muted">Unknown</span>;
  if (!data.usage)
    return <span className="muted">Not measured{volume.config.size && `, size ${volume.config.size}`}</span>;
  const { used, total, measured_at } = data.usage;
  const age = format.estimateAge(measured_at);
  if (total) return <Meter label={`Used${age}`} {...share(used, total)} />;
  return (
    <>
      {format.bytes(used)}, no limit
      {measured_at && (
        <small className="subtitle">
          Measured <Ago time={measured_at} />
        </small>
      )}
    </>
  );
}

/** The fields for the pool and the member of a volume. A shared pool needs no member. */
function Destination({ project, pool = "", member = "" }: { project: string; pool?: string; member?: string }) {
  const pools = (useApi<Pool[]>(query(urls.pools.expanded, { project })).data ?? []).filter(
    (pool) => pool.status !== "Pending",
  );
  const targets = useTargets();
  const [wanted, setPool] = useState(pool);
  const chosen = pools.find((pool) => pool.name === wanted) ?? pools[0];
  const isShared = useDrivers()?.some((driver) => driver.name === chosen?.driver && driver.shared);
  return (
    <>
      <Select
        label="Pool"
        name="pool"
        required
        options={pools.map((pool) => pool.name)}
        value={chosen?.name ?? ""}
        onChange={(event) => setPool(event.target.value)}
      />
      {targets.length > 0 && !isShared && (
        <Select
          label="Member"
          name="target"
          options={[
            ["", member ? `${member}, as before` : "This member"],
            ...targets.filter((target) => target !== member),
          ]}
        />
      )}
    </>
  );
}

function CreateVolume() {
  const { api, project } = useScope();
  const create = (values: Values) => {
    const { text } = values;
    return call("POST", api(urls.volumes.inPool(text("pool")), { target: text("target") }), {
      name: text("name"),
      description: text("description"),
      content_type: text("content"),
      config: { ...filled({ size: text("size") && `${text("size")}GiB` }), ...advancedOf(values) },
    });
  };
  return (
    <DialogAction
      label="Create volume"
      icon={Plus}
      submit="Create"
      kind="primary"
      title="Create a volume"
      done="Created the volume"
      run={create}
    >
      <Input label="Name" name="name" required />
      <Input label="Description" name="description" />
      <Destination project={project} />
      <Select
        label="Content"
        name="content"
        options={[
          ["filesystem", "Files"],
          ["block", "A disk for a virtual machine"],
        ]}
      />
      <Input label="Size in GiB" name="size" type="number" min={1} placeholder="The pool's default" />
      <Advanced entity="storage-volume" />
    </DialogAction>
  );
}

/** The fields of a copy or a move. */
function TransferFields({ pool, volume, name, mayLeave = true }: VolumeProps & { name: string; mayLeave?: boolean }) {
  const { may, project: own } = useScope();
  const [project, setProject] = useState(own);
  const others = (useApi<Named[]>(urls.projects.expanded).data ?? [])
    .map((project) => project.name)
    .filter((name) => mayLeave && name !== own && may("create", "storage_volumes", name));
  return (
    <>
      <Input label="Name" name="name" defaultValue={name} required />
      <Select
        label="Project"
        name="project"
        options={[own, ...others]}
        value={project}
        onChange={(event) => setProject(event.target.value)}
      />
      <Destination project={project} pool={pool} member={memberOf(volume)} />
    </>
  );
}

function CopyVolume({ pool, volume }: VolumeProps) {
  const { project } = useScope();
  const location = memberOf(volume);
  const copy = ({ text, flag }: Values) =>
    call(
      "POST",
      query(urls.volumes.inPool(text("pool")), { project: text("project"), target: text("target") || location }),
      {
        name: text("name"),
        content_type: volume.content_type,
        source: { type: "copy", name: volume.name, pool, project, location, volume_only: !flag("snapshots") },
      },
    );
  return (
    <DialogAction label="Copy" icon={Copy} title={`Copy volume ${volume.name}`} done="Copied the volume" run={copy}>
      <TransferFields pool={pool} volume={volume} name={`${volume.name}-copy`} />
      <Check label="Include the snapshots" name="snapshots" defaultChecked />
    </DialogAction>
  );
}

function MoveVolume({ pool, volume }: VolumeProps) {
  const { api, may } = useScope();
  const navigate = useNavigate();
  const source = memberOf(volume);
  const move = async ({ text }: Values) => {
    await call("POST", api(urls.volumes.one(pool, volume.name), { target: text("target") || source }), {
      name: text("name"),
      pool: text("pool"),
      project: text("project"),
      source: { location: source },
    });
    navigate(query("/volumes", { project: text("project") }), { replace: true });
  };
  return (
    <DialogAction
      label="Move"
      icon={ArrowRightLeft}
      title={`Move or rename volume ${volume.name}`}
      done="Moved the volume"
      run={move}
    >
      {!!volume.used_by.length && (
        <Notice kind="warn">
          This volume is attached to an instance. Detach the volume before you move it to another member or project.
        </Notice>
      )}
      <TransferFields pool={pool} volume={volume} name={volume.name} mayLeave={may("delete", "storage_volumes")} />
    </DialogAction>
  );
}

const SCHEDULE_HELP = "@hourly, @daily, @weekly or a cron expression";
const VOLUME: Record<string, ConfigField[]> = {
  "Size and schedules": [
    { key: "size", label: "Size", help: "Such as 20GiB" },
    { key: "backups.schedule", label: "Back it up by itself", help: SCHEDULE_HELP },
    { key: "snapshots.schedule", label: "Take snapshots", help: SCHEDULE_HELP },
    { key: "snapshots.expiry", label: "Keep snapshots for", help: "Such as 7d for seven days" },
  ],
};

export function VolumeDetail() {
  const [pool, member, name] = useNames();
  const url = urls.volumes.one(pool, name);
  const target = member === NO_MEMBER ? undefined : member;
  const { api, may } = useScope();
  const volume = useApi<Volume>(api(url, { target })).data;
  const mayEdit = volume !== undefined && may("edit", "storage_volumes");
  return (
    <DetailPage
      noun="volume"
      kind="storage_volumes"
      name={name}
      parent={["Volumes", "/volumes"]}
      base={path`/volumes/${pool}/${member}/${name}`}
      url={api(url, { target })}
      actions={mayEdit && may("create", "storage_volumes") && <CopyVolume pool={pool} volume={volume} />}
      menu={mayEdit && <MoveVolume pool={pool} volume={volume} />}
      entity="storage-volume"
      fields={["description", "config"]}
      above={
        <Facts
          items={[
            ["Pool", pool],
            ["Member", target],
            ["Usage", volume && <VolumeUsage pool={pool} volume={volume} />],
          ]}
        />
      }
      sections={[{ label: "Backups", path: "backups", element: <BackupsOf kind="volume" name={name} pool={pool} /> }]}
      consequence="All its files and snapshots are deleted."
      below={<Snapshots url={url} noun="volume" name={name} target={target} />}
      keysApart
    >
      {(value, change) => (
        <ConfigFields
          entity="storage-volume"
          groups={VOLUME}
          config={value.config}
          onChange={(config) => change({ config })}
        />
      )}
    </DetailPage>
  );
}
