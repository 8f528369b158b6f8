import { expect, test } from "vitest";
import {
  EXISTING,
  OWN,
  type PerMember,
  type Step,
  addressConfig,
  creationSteps,
  memberAddresses,
  poolConfig,
  preallocation,
  usableInterfaces,
} from "./provision";

const shared = { a: "1" };
const disk = { source: "/dev/sdb" };

test.each<[string, PerMember, Step[]]>([
  ["a standalone server", [["", disk]], [{ config: { ...disk, ...shared } }]],
  ["no rows", [], [{ config: shared }]],
  ["members without keys", [["m1", {}]], [{ config: shared }]],
  [
    "one member with keys",
    [
      ["m1", disk],
      ["m2", {}],
    ],
    [{ target: "m1", config: disk }, { target: "m2", config: {} }, { config: shared }],
  ],
])("the steps for %s", (_name, members, steps) => expect(creationSteps(shared, members)).toEqual(steps));

test.each([
  [OWN, "", {}],
  [OWN, "20", { size: "20GiB" }],
  [EXISTING, "tank/lxd", { source: "tank/lxd" }],
  ["/dev/sdb", "20", disk],
])("a pool at %s with %j", (place, detail, config) => expect(poolConfig(place, detail)).toEqual(config));

test.each([
  [true, [OWN, EXISTING], "true"],
  [true, ["/dev/sdb"], "true"],
  [true, [EXISTING], undefined],
  [false, [OWN], undefined],
])("the key for a driver that preallocates (%s) at %j", (preallocates, places, value) =>
  expect(preallocation({ preallocates }, places)["source.preallocate"]).toBe(value),
);

test.each([
  ["macvlan", ["eth0", "eth1", "br0"]],
  ["bridge", ["eth1"]],
  ["physical", ["eth1"]],
])("the interfaces for %s", (type, names) => {
  const all = [
    { name: "eth0", type: "physical", addresses: ["192.0.2.1"] },
    { name: "eth1", type: "physical", addresses: [] },
    { name: "br0", type: "bridge", addresses: [] },
  ];
  expect(usableInterfaces(type, all).map((link) => link.name)).toEqual(names);
});

test.each([
  [
    { ipv4: "", hasIpv6: true, hasNat: true },
    { "ipv4.nat": "true", "ipv6.nat": "true" },
  ],
  [
    { ipv4: "10.0.0.1/24", hasIpv6: false, hasNat: false },
    { "ipv4.address": "10.0.0.1/24", "ipv4.nat": "false", "ipv6.address": "none" },
  ],
])("the keys for %j", (addressing, config) => expect(addressConfig(addressing)).toEqual(config));

test("a member's address is one that others can reach", () => {
  const listening = ["127.0.0.1:8443", "10.0.0.1:8443", "[::1]:8443", "192.0.2.1:8443", ":8443"];
  expect(memberAddresses(listening, "192.0.2.1:8443")).toEqual(["192.0.2.1:8443", "10.0.0.1:8443"]);
});
