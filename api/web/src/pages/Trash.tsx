import { Trash2, Undo2 } from "lucide-react";
import { Link } from "react-router-dom";
import { call } from "../api/client";
import { useApi } from "../api/live";
import type { TrashEntry } from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { Table } from "../components/Table";
import { Delete, DialogAction, type Values, notify } from "../components/actions";
import { Ago, Empty, Input, Load, Page, Until } from "../components/basics";
import { useRetention, useScope } from "../context";
import * as format from "../format";

const kindOf = (entry: TrashEntry) => (entry.type === "instance" ? "instances" : "storage_volumes");

export function Trash() {
  const { api, link, isAdmin, isClustered, may } = useScope();
  const retention = useRetention();
  const entries = useApi<TrashEntry[]>(api(urls.trash.expanded));
  const restore = async ({ id }: TrashEntry, { text }: Values) => {
    const list = (name: string) =>
      text(name)
        .split(",")
        .map((item) => item.trim())
        .filter(Boolean);
    const { metadata } = await call("POST", api(urls.trash.one(id)), {
      name: text("name"),
      without_config: list("config"),
      without_devices: list("devices"),
      without_profiles: list("profiles"),
    });
    const { name, volumes, warnings } = metadata as { name: string; volumes: string[]; warnings: string[] };
    notify("good", `Restored ${name}${volumes.length ? ` with ${volumes.join(", ")}` : ""}`);
    warnings.forEach((warning) => notify("bad", warning));
  };
  const empty = (
    <DialogAction
      label="Empty trash"
      icon={Trash2}
      kind="danger"
      disabled={!entries.data?.length}
      title="Empty the trash?"
      done="Emptied the trash"
      run={() => call("DELETE", api(urls.trash.all))}
    >
      <p>All deleted instances and volumes of this project are deleted permanently. This cannot be undone.</p>
    </DialogAction>
  );
  return (
    <Page title="Trash" actions={may("delete", "instances") && empty}>
      <Load from={entries}>
        {(rows) => (
          <Table
            label="trash entries"
            rows={rows}
            id={(row) => row.id}
            searchable
            empty={
              <Empty icon={Trash2} title="The trash is empty">
                {retention
                  ? `Deleted instances and volumes are kept here for ${format.period(retention)}.`
                  : "Deleted instances and volumes are kept here only while the trash is switched on."}
                {!retention && isAdmin && (
                  <p>
                    <Link to={link("/settings?search=trash.retention")}>Choose how long to keep them</Link>
                  </p>
                )}
              </Empty>
            }
            columns={[
              { title: "Name", text: (row) => row.name },
              { title: "Type", text: (row) => (row.type === "instance" ? "Instance" : "Volume") },
              { title: "Pool", text: (row) => row.pool, minor: true },
              ...(isClustered ? [{ title: "Member", text: (row: TrashEntry) => row.location, minor: true }] : []),
              {
                title: "Used",
                minor: true,
                number: (row) => row.used ?? undefined,
                render: (row) =>
                  row.used === null ? "" : format.bytes(row.used) + format.estimateAge(row.measured_at),
              },
              { title: "Snapshots", text: (row) => String(row.snapshots), minor: true },
              {
                title: "Deleted",
                text: (row) => row.deleted_at,
                render: (row) => <Ago time={row.deleted_at} />,
                minor: true,
              },
              {
                title: "Expires",
                text: (row) => row.expires_at,
                render: (row) => <Until time={row.expires_at} />,
                minor: true,
              },
            ]}
            actions={(row) => (
              <>
                {may("create", kindOf(row)) && (
                  <DialogAction
                    label="Restore"
                    icon={Undo2}
                    name={`Restore ${row.type} ${row.name}`}
                    title={`Restore ${row.type} ${row.name}`}
                    run={(values) => restore(row, values)}
                  >
                    <Input label="Name" name="name" required defaultValue={row.name} />
                    {row.type === "instance" && (
                      <details>
                        <summary>Leave out what is gone or no longer allowed</summary>
                        <div className="stack">
                          <Input label="Without keys" name="config" help="Separate several with commas" />
                          <Input label="Without devices" name="devices" />
                          <Input label="Without profiles" name="profiles" />
                        </div>
                      </details>
                    )}
                  </DialogAction>
                )}
                {may("delete", kindOf(row)) && (
                  <Menu name={`More actions for ${row.type} ${row.name}`}>
                    <Delete noun={row.type} name={row.name} run={() => call("DELETE", api(urls.trash.one(row.id)))}>
                      All its files and snapshots are deleted.
                    </Delete>
                  </Menu>
                )}
              </>
            )}
          />
        )}
      </Load>
    </Page>
  );
}
