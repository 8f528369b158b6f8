/** The pages of forwards and load balancers, which both pass connections from a listen address to instances. */

import { ArrowRightLeft, HeartPulse, Plus, Split } from "lucide-react";
import { type ReactNode, useState } from "react";
import { Link, useNavigate } from "react-router-dom";
import { call, path, query } from "../api/client";
import { useApi } from "../api/live";
import type { BalancerState, Editable, ExternalAddress, Listener } from "../api/types";
import * as urls from "../api/urls";
import { Editor } from "../components/Editor";
import { type RowField, Rows } from "../components/Rows";
import { Table } from "../components/Table";
import { Delete, DialogAction, type Values } from "../components/actions";
import { Badge, Empty, Facts, Input, Load, Page, Section, Select } from "../components/basics";
import { KeysForm } from "../components/keys";
import { useNames, useParameter, useScope, useTargets } from "../context";

/** Seconds between readings of which member has each address, and of the backends' health. Neither causes events. */
const STATE_SECONDS = 5;

interface Kind {
  noun: string;
  title: string;
  /** The path segment below the network, in the API and in the UI. */
  path: string;
  purpose: string;
  networkTypes: string[];
  fields: string[];
  /** The entity of the configuration keys, unless `form` has them all. */
  entity?: string;
  /** The form fields for a new forward or load balancer. */
  initial?: Editable;
  form: (value: Editable, change: (fields: Editable) => void) => ReactNode;
}

const LISTEN: RowField[] = [
  { name: "protocol", label: "Protocol", options: ["tcp", "udp"] },
  { name: "listen_port", label: "Listen ports", placeholder: "80,8000-8010" },
];
const TARGET: RowField[] = [
  { name: "target_address", label: "Target address" },
  { name: "target_port", label: "Target ports", placeholder: "unchanged" },
];

export const FORWARD: Kind = {
  noun: "forward",
  title: "Forwards",
  path: "forwards",
  purpose: "A network forward passes the connections to a fixed address on to instances.",
  networkTypes: ["bridge", "overlay"],
  fields: ["description", "config", "ports"],
  form: (value, change) => (
    <>
      <Input
        label="Default target instance"
        help="On an overlay, the address follows this instance"
        value={value.config?.target_instance ?? ""}
        onChange={(event) => change({ config: { ...value.config, target_instance: event.target.value } })}
      />
      <Input
        label="Default target address"
        help="Receives the traffic that matches no port"
        value={value.config?.target_address ?? ""}
        onChange={(event) => change({ config: { ...value.config, target_address: event.target.value } })}
      />
      <Rows
        noun="Port"
        fields={[...LISTEN, { name: "target_instance", label: "Target instance" }, ...TARGET]}
        value={value.ports}
        onChange={(ports) => change({ ports })}
      />
    </>
  ),
};

export const LOAD_BALANCER: Kind = {
  noun: "load balancer",
  title: "Load balancers",
  path: "load-balancers",
  purpose: "A load balancer spreads the connections to a fixed address over several instances.",
  networkTypes: ["overlay"],
  fields: ["description", "config", "backends", "ports"],
  entity: "network-load-balancer",
  initial: { config: { healthcheck: "true" } },
  form: (value, change) => (
    <>
      <Rows
        noun="Backend"
        fields={[{ name: "name", label: "Name" }, ...TARGET]}
        value={value.backends}
        onChange={(backends) => change({ backends })}
      />
      <Rows
        noun="Port"
        fields={[...LISTEN, { name: "target_backend", label: "Backend names", isList: true }]}
        value={value.ports}
        onChange={(ports) => change({ ports })}
      />
    </>
  ),
};

interface ListProps {
  kind: Kind;
  network: string;
  /** Whether each belongs to one member, as on a bridge. */
  isPerMember: boolean;
}

function describeTargets({ ports, config }: Listener): string {
  const mapped = (ports ?? []).map((port) => {
    const target =
      "target_backend" in port ? port.target_backend.join(", ") : (port.target_instance ?? port.target_address);
    return `${port.protocol} ${port.listen_port} → ${target}`;
  });
  const others = config.target_instance ?? config.target_address;
  return [...mapped, ...(others ? [`default → ${others}`] : [])].join("; ");
}

export function ListenerList(props: ListProps) {
  const { kind, network, isPerMember } = props;
  const { api, link, isClustered, may } = useScope();
  const to = (row: Listener) =>
    query(path`/networks/${network}/${kind.path}/${row.listen_address}`, {
      member: isPerMember && isClustered ? row.location : "",
    });
  return (
    <Section title={kind.title} actions={may("edit", "networks") && <CreateListener {...props} />}>
      <Load from={useApi<Listener[]>(api(urls.listeners(network, kind.path).expanded), STATE_SECONDS)}>
        {(rows) => (
          <Table
            label={`${kind.noun}s`}
            rows={rows}
            id={to}
            empty={
              <Empty icon={Split} title={`No ${kind.noun}s yet`}>
                {kind.purpose}
              </Empty>
            }
            columns={[
              { title: "Listen address", render: (row) => <Link to={link(to(row))}>{row.listen_address}</Link> },
              { title: "Targets", text: describeTargets },
              ...(isClustered ? [{ title: "Held by", text: (row: Listener) => row.location || "No member" }] : []),
              { title: "Description", text: (row) => row.description, minor: true },
            ]}
          />
        )}
      </Load>
    </Section>
  );
}

function CreateListener({ kind, network, isPerMember }: ListProps) {
  const { api } = useScope();
  const members = useTargets();
  const [value, setValue] = useState<Editable>(kind.initial ?? {});
  const create = async ({ text }: Values) => {
    const body = { ...value, listen_address: text("address"), description: text("description") };
    await call("POST", api(urls.listeners(network, kind.path).all, { target: text("member") }), body);
    setValue(kind.initial ?? {});
  };
  return (
    <DialogAction
      label={`Create ${kind.noun}`}
      icon={Plus}
      submit="Create"
      kind="primary"
      title={`Create a ${kind.noun}`}
      done={`Created the ${kind.noun}`}
      run={create}
    >
      <Input label="Listen address" help="The address to which clients connect" name="address" required />
      <Input label="Description" name="description" />
      {isPerMember && members.length > 0 && <Select label="Member" name="member" options={members} />}
      {kind.form(value, (fields) => setValue({ ...value, ...fields }))}
      {kind.entity && (
        <KeysForm
          entity={kind.entity}
          config={value.config ?? {}}
          onChange={(config) => setValue({ ...value, config })}
        />
      )}
    </DialogAction>
  );
}

export function ListenerDetail({ kind }: { kind: Kind }) {
  const [network, , address] = useNames();
  const [target] = useParameter("member");
  const { api, link, isClustered, may } = useScope();
  const navigate = useNavigate();
  const collection = urls.listeners(network, kind.path);
  const url = api(collection.one(address), { target });
  const list = path`/networks/${network}/${kind.path}`;
  const loaded = useApi<Listener>(url, STATE_SECONDS);
  const remove = async () => {
    await call("DELETE", url);
    navigate(link(list));
  };
  return (
    <Page
      title={address}
      parent={[`${kind.title} of ${network}`, list]}
      actions={
        loaded.data &&
        may("edit", "networks") && (
          <Delete noun={kind.noun} name={address} run={remove}>
            Open connections to this address are closed.
          </Delete>
        )
      }
    >
      <Load from={loaded}>
        {({ location }) => (
          <div className="stack">
            {isClustered && <Facts items={[["Held by", location || "No member"]]} />}
            {kind === LOAD_BALANCER && <BackendHealth url={api(collection.state(address))} />}
            <Editor url={url} entity={kind.entity} fields={kind.fields} readOnly={!may("edit", "networks")}>
              {kind.form}
            </Editor>
          </div>
        )}
      </Load>
    </Page>
  );
}

function BackendHealth({ url }: { url: string }) {
  const loaded = useApi<BalancerState>(url, STATE_SECONDS);
  // An earlier answer says nothing about the present.
  return (
    <Load from={loaded.error ? { ...loaded, data: undefined } : loaded}>
      {(state) => (
        <Table
          label="backends"
          rows={Object.entries(state.backend_health ?? {}).flatMap(([name, { address, ports }]) =>
            ports.map((port) => ({ name, address, ...port })),
          )}
          id={(row) => `${row.name} ${row.protocol} ${row.port}`}
          empty={
            <Empty icon={HeartPulse} title="No backend is being checked">
              Health checks need a port with a backend, and the key <code>healthcheck</code>.
            </Empty>
          }
          columns={[
            { title: "Backend", text: (row) => row.name },
            { title: "Address", text: (row) => row.address, minor: true },
            { title: "Port", text: (row) => `${row.protocol} ${row.port}` },
            { title: "Health", render: (row) => <Badge>{row.status}</Badge> },
          ]}
        />
      )}
    </Load>
  );
}

/** The listen addresses on the overlays of all projects, if there are any. */
export function ExternalAddresses() {
  const { isAdmin } = useScope();
  const rows = useApi<ExternalAddress[]>(urls.externalAddresses.all, STATE_SECONDS).data ?? [];
  const members = useTargets();
  const to = ({ network, type, address, project }: ExternalAddress) =>
    query(path`/networks/${network}/${type}s/${address}`, { project });
  if (!rows.length) return null;
  return (
    <Section title="Fixed addresses">
      <Table
        label="fixed addresses"
        rows={rows}
        id={(row) => row.address}
        empty={null}
        columns={[
          { title: "Address", render: (row) => <Link to={to(row)}>{row.address}</Link> },
          {
            title: "Status",
            render: (row) => (
              <>
                <Badge>{row.status}</Badge>
                <small className="subtitle">{row.message}</small>
              </>
            ),
          },
          { title: "Held by", text: (row) => row.location, minor: true },
          { title: "Project", text: (row) => row.project, minor: true },
        ]}
        actions={({ address, location }) =>
          isAdmin && (
            <DialogAction
              label="Move"
              icon={ArrowRightLeft}
              name={`Move ${address}`}
              title={`Move address ${address}?`}
              done={`Moved ${address}`}
              run={({ text }) => call("POST", urls.externalAddresses.one(address), { target: text("member") })}
            >
              <Select
                label="Member"
                name="member"
                options={[["", "Any other"], ...members.filter((member) => member !== location)]}
              />
            </DialogAction>
          )
        }
      />
    </Section>
  );
}
