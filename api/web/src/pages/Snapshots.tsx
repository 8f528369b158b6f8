import { Camera, History } from "lucide-react";
import { call } from "../api/client";
import { useApi } from "../api/live";
import type { Snapshot } from "../api/types";
import * as urls from "../api/urls";
import { Table } from "../components/Table";
import { Delete, DialogAction } from "../components/actions";
import { Ago, Empty, Input, Load, Section } from "../components/basics";
import { useScope } from "../context";
import * as format from "../format";

/** The snapshots of the instance or custom volume at `url`. `target` is a volume's member. */
export function Snapshots({ url, noun, name, target }: { url: string; noun: string; name: string; target?: string }) {
  const { api, may, onInstance } = useScope();
  const mayManage = noun === "instance" ? onInstance("can_manage_snapshots", name) : may("edit", "storage_volumes");
  const mayRestore = noun === "instance" ? onInstance("can_edit", name) : mayManage;
  const short = (snapshot: Snapshot) => snapshot.name.split("/").at(-1)!;
  const create = (
    <DialogAction
      label="Create snapshot"
      icon={Camera}
      submit="Create"
      kind="primary"
      title={`Create a snapshot of ${name}`}
      done="Created the snapshot"
      run={({ text }) => call("POST", api(urls.snapshots(url).all, { target }), { name: text("name") })}
    >
      <Input label="Name" name="name" help="If empty, the name follows snapshots.pattern" />
    </DialogAction>
  );
  return (
    <Section title="Snapshots" actions={mayManage && create}>
      <Load from={useApi<Snapshot[]>(api(urls.snapshots(url).all, { recursion: 1, target }))}>
        {(snapshots) => (
          <Table
            label="snapshots"
            rows={snapshots.toReversed()}
            id={short}
            empty={
              <Empty title="No snapshots" icon={Camera}>
                A snapshot lets you return to the present state later.
              </Empty>
            }
            columns={[
              { title: "Name", text: short },
              {
                title: "Taken",
                number: (row) => Date.parse(row.created_at),
                render: (row) => (
                  <>
                    {format.time(row.created_at)}
                    <small className="subtitle">
                      <Ago time={row.created_at} />
                    </small>
                  </>
                ),
              },
              { title: "Expires", text: (row) => format.time(row.expires_at) || "Never", minor: true },
            ]}
            actions={(row) => (
              <>
                {mayRestore && (
                  <DialogAction
                    label="Restore"
                    icon={History}
                    name={`Restore snapshot ${short(row)}`}
                    kind="danger"
                    title={`Restore ${noun} ${name} to snapshot ${short(row)}?`}
                    done={`Restored ${name} to ${short(row)}`}
                    run={() => call("PUT", api(url, { target }), { restore: short(row) })}
                  >
                    <p>
                      Everything that has changed since the snapshot is lost.
                      {noun === "instance" && " If the instance is running, it is restarted."}
                    </p>
                  </DialogAction>
                )}
                {mayManage && (
                  <Delete
                    noun="snapshot"
                    name={short(row)}
                    run={() => call("DELETE", api(urls.snapshots(url).one(short(row)), { target }))}
                  />
                )}
              </>
            )}
          />
        )}
      </Load>
    </Section>
  );
}
