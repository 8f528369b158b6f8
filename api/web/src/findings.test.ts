import { expect, test } from "vitest";
import type { ClusterStatus } from "./api/types";
import { objectOf, pageOf, partsOf, remedyOf, verdictOf } from "./findings";

test.each([
  ["/1.0/instances/web?project=shop", "instances", [], "/instances/web?project=shop"],
  ["/1.0/storage-pools/fast", "disk-space", ["m1"], "/pools/fast"],
  ["/1.0/storage-pools/fast/volumes/custom/a%20b?project=shop&target=m1", "", [], "/volumes?search=a%20b&project=shop"],
  ["/1.0/cluster/members/m2", "members", [], "/cluster/m2"],
  ["/1.0/networks/lan/forwards/10.0.0.1", "", [], "/networks/lan/forwards/10.0.0.1"],
  ["/1.0/notification-channels/chat", "", [], "/notifications/chat"],
  ["/1.0/trash/1234?project=shop", "", [], "/trash?project=shop"],
  ["/1.0/auth/identities/password/12ab", "access", [], "/identities/password/12ab"],
  ["", "acme", [], "/settings?search=acme"],
  ["", "lxcfs", ["m1"], "/cluster/m1"],
  ["", "lxcfs", ["m1", "m2"], ""],
  ["//example.com/instances/web", "", [], ""],
])("%s of check %s on %j is at %s", (entity_url, check, members, page) => {
  expect(pageOf({ entity_url, check, members })).toBe(page);
});

test.each([
  ["instance_down", "/1.0/instances/web", "start"],
  ["instance_down", "", undefined],
  ["no_backup_target", "", "add-target"],
  ["certificate_expiry", "/1.0/certificates/abc", "remove-certificate"],
  ["certificate_expiry", "", undefined],
  ["diverged_data", "/1.0/diverged-data/shop-diverged-1?project=shop", "open-diverged-data"],
  ["constructor", "", undefined],
])("%s of %s has the remedy %s", (code, entity_url, remedy) => {
  expect(remedyOf({ code, entity_url, remedy: "" })).toBe(remedy);
});

test.each([
  ["Run: lxc project set shop restricted=true", "restrict"],
  ["Run: lxc project unset shop restricted.devices.proxy", undefined],
])("a role that amounts to root, with the advice %j, has the remedy %s", (remedy, button) => {
  expect(remedyOf({ code: "role_amounts_to_root", entity_url: "/1.0/projects/shop", remedy })).toBe(button);
});

test("a remedy acts in the object's project, not in the selected one", () => {
  expect(objectOf("/1.0/instances/web").project).toBe("default");
  expect(objectOf("/1.0/instances/a%2Fb?project=shop")).toEqual({
    collection: "instances",
    name: "a/b",
    project: "shop",
  });
});

test.each([
  ['Fix it, and run "lxc start web". Or "wait"', 'Fix it, and run <lxc start web>. Or "wait"'],
  ["Only then, run: lxd-node cluster remove m1 --force", "Only then, run: <lxd-node cluster remove m1 --force>"],
  ["Run: sysctl -w a.b=1, and remove the setting", "Run: <sysctl -w a.b=1>, and remove the setting"],
  ["Start m1 and its lxd-node now", "Start m1 and its lxd-node now"],
  ["m1 failed at 2027-01-31 18:00:00 UTC.", "m1 failed at <2027-01-31T18:00:00Z>."],
  ["at 2027-99-31 18:00:00 UTC", "at 2027-99-31 18:00:00 UTC"],
])("the commands and times in: %s", (message, marked) => {
  const parts = partsOf(message).map(({ kind, text }) => (kind === "text" ? text : `<${text}>`));
  expect(parts.join("")).toBe(marked);
});

test.each([
  [[], {}, "The checks found no problem."],
  [[{ impact: "notice" }], {}, "The checks found no problem."],
  [[{ impact: "risk" }], {}, undefined],
  [[{ impact: "down", is_acknowledged: true }], {}, "The checks found no new problem."],
  [[], { m2: "m2 does not respond" }, "Not everything was checked."],
])("the verdict on %j with the unchecked members %j is %s", (findings, unchecked, title) => {
  const protection = { Backups: { status: "Not set up", message: "" } };
  expect(verdictOf({ findings, unchecked, protection } as unknown as ClusterStatus)?.title).toBe(title);
});
