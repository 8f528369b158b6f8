import { expect, test } from "vitest";
import { groupsOf } from "./settings";

const KEYS = {
  "cluster.healing_threshold": { shortdesc: "Seconds without quorum" },
  "cluster.max_voters": {},
  "new.key": {},
  "storage.lvm_fstype": { shortdesc: "Obsolete: configure the storage pool instead" },
  "user.*": {},
};

test.each([
  ["", [], ["Failover: cluster.healing_threshold", "Cluster: cluster.max_voters", "Other: new.key"]],
  ["failover QUORUM", [], ["Failover: cluster.healing_threshold"]],
  ["lvm", ["storage.lvm_fstype"], ["Storage: storage.lvm_fstype"]],
  ["user", ["user.site"], ["Other: user.site"]],
])("%j with %j set finds %j", (search, set, found) => {
  const groups = groupsOf(KEYS, set, search);
  expect(groups.map(({ title, settings }) => `${title}: ${settings.map((setting) => setting.name)}`)).toEqual(found);
});
