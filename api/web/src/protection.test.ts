import { expect, test } from "vitest";
import type { Config, Volume } from "./api/types";
import * as protection from "./protection";
import { FAILOVER, KEEP, SCHEDULE, THRESHOLD } from "./protection";

const pools = ["dir", "btrfs", "ceph"].map((driver) => ({ name: driver, driver }));
const drivers = pools.map(({ driver: name }) => ({ name, shared: name === "ceph", replicated: name === "btrfs" }));
const ready = { members: 3, pools, drivers, server: { [THRESHOLD]: "30" }, hasTarget: true };

test.each<[Partial<protection.Prerequisites>, Config, string]>([
  [{}, { pool: "btrfs" }, ""],
  [{ server: undefined }, { pool: "ceph" }, ""],
  [{ members: 2 }, {}, "three members"],
  [{ server: {} }, {}, "switched off"],
  [{}, { pool: "dir" }, "Use the pool btrfs"],
  [{}, { type: "disk", source: "/srv" }, "one host"],
  [{ hasTarget: false }, {}, "no backup target"],
  [{ project: { restricted: "true" } }, {}, "may not schedule"],
])("the problem with %j and %j", (changed, device, text) => {
  const known = { ...ready, ...changed };
  const problems = [...protection.failoverProblems(known, [{ device }]), ...protection.backupProblems(known)];
  expect(problems.map((one) => one.text)).toEqual(text ? [expect.stringContaining(text)] : []);
});

test("a group follows the local volumes of one project", () => {
  const volume = (pool: string, ...users: string[]) =>
    ({ pool, used_by: users.map((user) => `/1.0/instances/${user}`) }) as Volume;
  const first = volume("btrfs", "a", "b", "x?project=other");
  const all = [
    volume("btrfs", "c", "d"),
    first,
    volume("btrfs", "b", "c"),
    volume("ceph", "a", "e"),
    volume("dir", "f"),
  ];
  expect(protection.groupOf([first], all, ready, "default")).toEqual(["a", "b", "c", "d"]);
});

const on = { [FAILOVER]: "true" };
const daily = { [SCHEDULE]: "@daily" };

test.each<[Config[], Partial<protection.Choice>, Config[]]>([
  [[{}, on], { failover: true, keep: true }, [{ ...on, [KEEP]: "true" }, {}]],
  [[on, on], {}, [{ [FAILOVER]: "false" }, { [FAILOVER]: "false" }]],
  [[{}, on], {}, [{}, {}]],
  [[{}, {}], { schedule: "@daily" }, [daily, daily]],
  [[daily, {}, { [SCHEDULE]: "@hourly" }], { schedule: "@daily" }, [{}, daily, {}]],
  [[daily], {}, [{ [SCHEDULE]: "" }]],
])("the group %j with the choice %j", (configs, choice, keys) => {
  const group = configs.map((config) => ({ config, expanded_config: config }));
  expect(protection.protectionKeys(group, { failover: false, schedule: "", keep: false, ...choice })).toEqual(keys);
});
