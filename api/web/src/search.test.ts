import { expect, test } from "vitest";
import { find } from "./search";

const ALL = [
  { kind: "Instance", name: "db", detail: "shop · Behind the web server", to: "" },
  { kind: "Instance", name: "old-web", to: "" },
  { kind: "Volume", name: "web-data", to: "" },
  { kind: "Instance", name: "web", to: "" },
];

test.each([
  ["WEB", ["web", "web-data", "old-web", "db"]],
  ["volume web", ["web-data"]],
  ["shop", ["db"]],
  ["nothing", []],
])("%s finds %j", (search, names) => {
  expect(find(ALL, search).map((hit) => hit.name)).toEqual(names);
});
