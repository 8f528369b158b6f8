import { expect, test } from "vitest";
import { objectOf, pageOf, remedyOf } from "./findings";

test.each([
  ["/1.0/instances/web?project=shop", "instances", [], "/instances/web?project=shop"],
  ["/1.0/storage-pools/fast", "disk-space", ["m1"], "/pools/fast"],
  ["/1.0/storage-pools/fast/volumes/custom/a%20b?project=shop&target=m1", "", [], "/volumes?search=a%20b&project=shop"],
  ["/1.0/cluster/members/m2", "members", [], "/cluster/m2"],
  ["/1.0/networks/lan/forwards/10.0.0.1", "", [], "/networks/lan/forwards/10.0.0.1"],
  ["/1.0/notification-channels/chat", "", [], "/notifications/chat"],
  ["/1.0/trash/1234?project=shop", "", [], "/trash?project=shop"],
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
  expect(remedyOf({ code, entity_url })).toBe(remedy);
});

test("a remedy acts in the object's project, not in the selected one", () => {
  expect(objectOf("/1.0/instances/web").project).toBe("default");
  expect(objectOf("/1.0/instances/a%2Fb?project=shop")).toEqual({
    collection: "instances",
    name: "a/b",
    project: "shop",
  });
});
