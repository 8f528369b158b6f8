import { expect, test } from "vitest";
import { join, normalize, trail } from "./files";

test.each([
  ["", "/"],
  ["etc/", "/etc"],
  ["//var/./log/../lib", "/var/lib"],
  ["/../..", "/"],
  ["/a b/..c", "/a b/..c"],
])("%j is the path %s", (text, path) => expect(normalize(text)).toBe(path));

test("a trail leads down from the root", () => {
  expect(trail("/")).toEqual([]);
  expect(trail(join(join("/", "var"), "log"))).toEqual([
    { name: "var", path: "/var" },
    { name: "log", path: "/var/log" },
  ]);
});
