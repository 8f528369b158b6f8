import { expect, test } from "vitest";
import { objectAt } from "./objects";

test.each([
  ["/1.0/instances/web?project=shop", "Instance", "web", "shop", "/instances/web?project=shop"],
  ["/1.0/profiles/a%2Fb", "Profile", "a/b", "", "/profiles/a%2Fb"],
  ["/1.0/network-acls/http", "ACL", "http", "", "/acls/http"],
  ["/1.0/networks/lan/forwards/192.0.2.1", "Forward", "192.0.2.1", "", "/networks/lan/forwards/192.0.2.1"],
  ["/1.0/storage-pools/fast/volumes/custom/data?target=m1", "Volume", "data", "", ""],
])("the object at %s", (url, kind, name, project, page) => {
  expect(objectAt(url)).toEqual({ kind, name, project, page });
});
