/** The writes that failovers have left on the old members of instances. */

import { FolderOpen, Trash2 } from "lucide-react";
import { useLocation } from "react-router-dom";
import { call, query } from "../api/client";
import { useApi } from "../api/live";
import type { DataCopy } from "../api/types";
import * as urls from "../api/urls";
import { Menu } from "../components/Menu";
import { Table } from "../components/Table";
import { Action, DialogAction } from "../components/actions";
import { Section } from "../components/basics";
import * as format from "../format";

const REFRESH_SECONDS = 10;

const scrollTo = (element: HTMLElement | null) => void element?.scrollIntoView({ block: "center" });

function period({ since, until }: DataCopy): string {
  return `Writes ${since ? `from ${format.time(since)} ` : ""}until ${format.time(until)}`;
}

/** What a copy of an instance's data holds, where it is, and why it cannot be used at the moment. */
export function describeCopy(copy: DataCopy): string {
  return `${period(copy)}, on ${copy.location}${copy.problem && ` (${copy.problem})`}`;
}

function Actions({ copy }: { copy: DataCopy }) {
  const { name, project } = copy;
  const url = query(urls.divergedData.one(name), { project });
  return (
    <>
      <Action
        label="Open"
        icon={FolderOpen}
        name={`Open ${name}`}
        disabled={!!copy.problem}
        done={`Opened ${copy.opens_as.join(", ") || name}. Nothing was started, and opened instances have no network. To read the data, open Files on the new instance's page`}
        run={() => call("POST", url)}
      />
      <Menu name={`More actions for ${name}`}>
        <DialogAction
          label="Discard"
          icon={Trash2}
          name={`Discard ${name}`}
          kind="danger"
          title={`Discard ${name}?`}
          done={`Discarded ${name}`}
          run={() => call("DELETE", url)}
        >
          <p>{describeCopy(copy)}. There is no other copy of these writes, and this cannot be undone.</p>
        </DialogAction>
      </Menu>
    </>
  );
}

/** The diverged data of all projects that the user may see. Without any, nothing is shown. */
export function DivergedData() {
  const copies = useApi<DataCopy[]>(query(urls.divergedData.all, { "all-projects": "true" }), REFRESH_SECONDS).data;
  const isLinked = useLocation().hash === "#diverged-data";
  if (!copies?.length) return null;
  return (
    <Section title="Diverged data">
      <div className="stack">
        <p className="muted" ref={isLinked ? scrollTo : undefined}>
          These writes had not reached the replica before a failover, so the running instances lack them. To read the
          files, open the data as stopped instances.
        </p>
        <Table
          label="copies"
          rows={copies}
          empty={null}
          id={(row) => `${row.project}/${row.name}`}
          columns={[
            { title: "Name", text: (row) => row.name },
            { title: "Instances", text: (row) => row.instances.join(", "), minor: true },
            { title: "Project", text: (row) => row.project, minor: true },
            { title: "Holds", text: describeCopy },
          ]}
          actions={(row) => <Actions copy={row} />}
        />
      </div>
    </Section>
  );
}
