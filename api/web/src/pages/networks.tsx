/** The pages of networks, ACLs and allocated addresses. */

import { ListFilter, MapPin, Plus, Waypoints } from "lucide-react";
import { useState } from "react";
import { call, path, query } from "../api/client";
import { useApi, useLive } from "../api/live";
import type { Acl, Allocation, Network } from "../api/types";
import * as urls from "../api/urls";
import { type ConfigField, ConfigFields } from "../components/ConfigFields";
import { type RowField, Rows } from "../components/Rows";
import { Table } from "../components/Table";
import { DialogAction, type Values } from "../components/actions";
import { Badge, Check, Empty, Input, Load, Notice, Page, Select } from "../components/basics";
import { useNames, useScope } from "../context";
import { addressConfig, creationSteps, filled, usableInterfaces } from "../provision";
import { useMemberChoice } from "./configuration";
import { FORWARD, ListenerList, LOAD_BALANCER } from "./listeners";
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
import { Create, DetailPage, ListPage, ObjectLink, USED_BY } from "./resource";

/** Seconds between readings of the addresses, because DHCP leases cause no events. */
const LEASE_SECONDS = 30;

export function Networks() {
  return (
    <ListPage<Network>
      title="Networks"
      icon={Waypoints}
      url={urls.networks.all}
      filter={(row) => row.managed}
      name={(row) => row.name}
      to={(row) => path`/networks/${row.name}`}
      columns={[
        { title: "Type", text: (row) => TYPES[row.type]?.[0] ?? row.type, minor: true },
        { title: "Status", text: (row) => row.status, render: (row) => <Badge>{row.status}</Badge> },
        { title: "IPv4", text: (row) => row.config["ipv4.address"] ?? "" },
        { title: "IPv6", text: (row) => row.config["ipv6.address"] ?? "", minor: true },
        { ...USED_BY, minor: true },
      ]}
      purpose="A managed network gives instances addresses and names."
      actions={useScope().may("create", "networks") && <CreateNetwork />}
    />
  );
}

const TYPES: Record<string, [label: string, help: string]> = {
  overlay: ["Overlay", "One private network across all members. An instance keeps its addresses wherever it runs"],
  bridge: ["Bridge", "A separate private network on each member"],
  macvlan: ["Macvlan", "Instances join the LAN of a host's interface, but cannot reach that host"],
  physical: ["Physical", "One instance on each member gets a whole interface of the host"],
};
const hasSubnet = (type: string) => type === "overlay" || type === "bridge";

export function CreateNetwork() {
  const { api } = useScope();
  const create = async (values: Values) => {
    const { text, flag } = values;
    const name = text("name");
    const type = text("type");
    const key = type === "bridge" ? "bridge.external_interfaces" : "parent";
    const members = type === "overlay" ? [] : membersOf(values);
    const shared = hasSubnet(type)
      ? addressConfig({ ipv4: text("ipv4"), hasIpv6: flag("ipv6"), hasNat: flag("nat") })
      : filled({ vlan: text("vlan") });
    const steps = creationSteps(
      { ...shared, ...advancedOf(values) },
      members.map((member) => [member, filled({ [key]: text(`interface/${member}`) })]),
    );
    const body = { name, type, description: text("description") };
    await createOnMembers(api(urls.networks.all), api(urls.networks.one(name)), body, steps);
    await addToProfile(values, api(urls.profiles.one("default")), {
      eth0: { type: "nic", name: "eth0", network: name },
    });
  };
  return (
    <DialogAction
      label="Create network"
      icon={Plus}
      submit="Create"
      kind="primary"
      title="Create a network"
      done="Created the network"
      run={create}
    >
      <NetworkFields />
    </DialogAction>
  );
}

function NetworkFields() {
  const { hasOwnNetworks } = useScope();
  const [type, setType] = useState("overlay");
  return (
    <>
      <Input label="Name" name="name" required />
      <Input label="Description" name="description" />
      <Select
        label="Type"
        name="type"
        help={TYPES[type][1]}
        options={(hasOwnNetworks ? ["overlay"] : Object.keys(TYPES)).map((name) => [name, TYPES[name][0]])}
        value={type}
        onChange={(event) => setType(event.target.value)}
      />
      {hasSubnet(type) ? (
        <>
          <Input
            label="IPv4 gateway and subnet"
            name="ipv4"
            placeholder="Automatic"
            help="Such as 10.20.0.1/24. If empty, an unused subnet is chosen"
          />
          <Check label="Also give instances IPv6 addresses" name="ipv6" defaultChecked />
          <Check label="Let instances connect to the outside, through NAT" name="nat" defaultChecked />
        </>
      ) : (
        <Input label="VLAN" name="vlan" type="number" min={1} max={4094} placeholder="None" />
      )}
      {type !== "overlay" && <MemberRows>{(row) => <InterfaceChoice key={type} type={type} {...row} />}</MemberRows>}
      {type !== "physical" && <UseByDefault matches={(device) => device.type === "nic"} />}
      <Advanced key={type} entity={`network-${type}`} />
    </>
  );
}

function InterfaceChoice({ type, member, suffix, devices, problem }: MemberRow & { type: string }) {
  const field = { label: `Interface${suffix}`, name: `interface/${member}`, required: type !== "bridge" };
  if (!devices) return <Input {...field} help={problem} />;
  const usable = usableInterfaces(type, devices.interfaces);
  return (
    <Select
      {...field}
      help={usable.length ? undefined : "This host has no unused interface"}
      options={[
        ["", type === "bridge" ? "None: route through the host" : "Choose…"],
        ...usable.map((link): [string, string] => [link.name, [link.name, ...link.addresses.slice(0, 1)].join(" · ")]),
      ]}
    />
  );
}

const LIST = "Separate several with commas";
/** The fields of all types of networks. Each type shows those whose keys it has. */
const FIELDS: Record<string, ConfigField[]> = {
  IPv4: [
    { key: "ipv4.address", label: "IPv4 gateway and subnet", help: 'Such as 10.20.0.1/24, or "none"' },
    {
      key: "ipv4.dhcp.ranges",
      label: "Addresses for instances",
      placeholder: "The whole subnet",
      help: "Such as 10.20.0.100-10.20.0.200",
    },
    { key: "ipv4.dhcp", label: "Hand out IPv4 addresses with DHCP" },
    { key: "ipv4.nat", label: "Let instances connect to the outside, through IPv4 NAT" },
  ],
  IPv6: [
    { key: "ipv6.address", label: "IPv6 gateway and subnet", help: 'Such as fd42:1::1/64, or "none"' },
    { key: "ipv6.dhcp", label: "Offer DHCPv6" },
    { key: "ipv6.nat", label: "Let instances connect to the outside, through IPv6 NAT" },
  ],
  DNS: [
    { key: "dns.domain", label: "DNS domain", help: "Instances find each other as NAME.DOMAIN" },
    { key: "dns.nameservers", label: "DNS servers", placeholder: "The gateway", help: LIST },
    { key: "dns.search", label: "Search domains", help: LIST },
  ],
  Link: [
    { key: "parent", label: "Interface of the host" },
    { key: "bridge.external_interfaces", label: "Interfaces of the host", placeholder: "None", help: LIST },
    { key: "vlan", label: "VLAN", placeholder: "None" },
    { key: "mtu", label: "MTU", placeholder: "Automatic", help: "The largest packet, in bytes" },
    { key: "bridge.mtu", label: "MTU", placeholder: "Automatic", help: "The largest packet, in bytes" },
    { key: "security.acls", label: "ACLs that filter the traffic", placeholder: "None", help: LIST },
  ],
};

export function NetworkDetail() {
  const [name] = useNames();
  const url = useScope().api(urls.networks.one(name));
  const { isAdmin, isClustered, hasOwnNetworks } = useScope();
  const [target, control] = useMemberChoice();
  const network = useApi<Network>(url).data;
  const type = network?.type ?? "";
  const kinds = [FORWARD, LOAD_BALANCER].filter(
    (kind) => (isAdmin || hasOwnNetworks) && kind.networkTypes.includes(type),
  );
  return (
    <DetailPage
      noun="network"
      kind="networks"
      name={name}
      parent={["Networks", "/networks"]}
      base={path`/networks/${name}`}
      url={url}
      editUrl={query(url, { target })}
      above={type !== "overlay" && control}
      badge={network && <Badge>{network.status}</Badge>}
      subtitle={TYPES[type] && `${TYPES[type].join(" network. ")}.`}
      keysApart
      entity={`network-${type}`}
      fields={["description", "config"]}
      sections={kinds.map((kind) => ({
        label: kind.title,
        path: kind.path,
        element: <ListenerList key={kind.path} kind={kind} network={name} isPerMember={type !== "overlay"} />,
      }))}
    >
      {(value, change) => (
        <ConfigFields
          entity={`network-${type}`}
          groups={FIELDS}
          scope={isClustered ? (target ? "local" : "global") : undefined}
          config={value.config}
          onChange={(config) => change({ config })}
        />
      )}
    </DetailPage>
  );
}

export function Acls() {
  const { api, may } = useScope();
  return (
    <ListPage<Acl>
      title="ACLs"
      icon={ListFilter}
      plural="ACLs"
      url={urls.acls.all}
      name={(row) => row.name}
      to={(row) => path`/acls/${row.name}`}
      columns={[
        { title: "Ingress rules", text: (row) => String(row.ingress.length) },
        { title: "Egress rules", text: (row) => String(row.egress.length) },
        USED_BY,
      ]}
      purpose="An ACL filters the traffic of the networks and NICs to which it is applied."
      actions={
        may("create", "network_acls") && (
          <Create noun="network ACL" run={(body) => call("POST", api(urls.acls.all), body)} />
        )
      }
    />
  );
}

const hasPorts: RowField["when"] = (rule) => rule.protocol === "tcp" || rule.protocol === "udp";
const isIcmp: RowField["when"] = (rule) => String(rule.protocol).startsWith("icmp");
const RULE: RowField[] = [
  { name: "action", label: "Action", options: ["allow", "reject", "drop"] },
  { name: "protocol", label: "Protocol", options: ["", "tcp", "udp", "icmp4", "icmp6"] },
  { name: "source", label: "Source", placeholder: "any" },
  { name: "destination", label: "Destination", placeholder: "any" },
  { name: "source_port", label: "Source ports", placeholder: "any", when: hasPorts },
  { name: "destination_port", label: "Destination ports", placeholder: "any", when: hasPorts },
  { name: "icmp_type", label: "ICMP type", placeholder: "any", when: isIcmp },
  { name: "icmp_code", label: "ICMP code", placeholder: "any", when: isIcmp },
  { name: "state", label: "State", options: ["enabled", "logged", "disabled"] },
  { name: "description", label: "Comment" },
];

export function AclDetail() {
  const [name] = useNames();
  return (
    <DetailPage
      noun="network ACL"
      kind="network_acls"
      name={name}
      parent={["ACLs", "/acls"]}
      base={path`/acls/${name}`}
      url={useScope().api(urls.acls.one(name))}
      fields={["description", "ingress", "egress", "config"]}
    >
      {(value, change) => (
        <>
          <h2>Traffic to instances</h2>
          <Rows noun="Ingress rule" fields={RULE} value={value.ingress} onChange={(ingress) => change({ ingress })} />
          <h2>Traffic from instances</h2>
          <Rows noun="Egress rule" fields={RULE} value={value.egress} onChange={(egress) => change({ egress })} />
          <p className="muted">
            Order does not matter: drop comes before reject, and reject before allow. By default, other traffic is
            rejected.
          </p>
        </>
      )}
    </DetailPage>
  );
}

const addressOf = (row: Allocation) => row.addresses.replace(/\/(32|128)$/, "");

export function Addresses() {
  const offline = useLive((live) => live.health)?.offline ?? [];
  return (
    <Page title="Addresses" subtitle="The addresses that networks, instances and forwards use.">
      {offline.length > 0 && (
        <Notice kind="warn">The addresses of instances on offline members may be missing: {offline.join(", ")}.</Notice>
      )}
      <Load from={useApi<Allocation[]>(useScope().api(urls.networks.allocations), LEASE_SECONDS)}>
        {(rows) => (
          <Table
            label="addresses"
            rows={rows.map((row, index) => ({ ...row, index }))}
            id={(row) => String(row.index)}
            searchable
            empty={
              <Empty icon={MapPin} title="No addresses yet">
                The addresses of networks, instances and forwards appear here.
              </Empty>
            }
            columns={[
              {
                title: "Address",
                text: addressOf,
                render: (row) => <span className="anywhere">{addressOf(row)}</span>,
              },
              { title: "Used by", text: (row) => row.used_by, render: (row) => <ObjectLink url={row.used_by} /> },
              { title: "Network", text: (row) => row.network, minor: true },
              { title: "NAT", text: (row) => (row.nat ? "Yes" : "No"), minor: true },
              { title: "MAC address", text: (row) => row.hwaddr, minor: true },
            ]}
          />
        )}
      </Load>
    </Page>
  );
}
