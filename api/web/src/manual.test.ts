import { expect, test } from "vitest";
import { PAGES, anchorOf, helpFor, resolve } from "./manual";
import { groupsOf } from "./settings";

test.each([
  ["index", "failover.md#on-ceph", "failover", "#on-ceph"],
  ["reference/commands", "../storage.md", "storage", ""],
  ["storage", "#pools", "storage", "#pools"],
  ["web-ui", "../api/DESIGN.md", undefined, ""],
  ["web-ui", "javascript:alert(1)", undefined, ""],
])("on %s, %s leads to %s%s", (page, href, name, anchor) => {
  expect(resolve(page, href)).toEqual({ name, anchor });
});

test("anchors are those of MkDocs", () => {
  expect(anchorOf("Replace the server's `cluster.crt`")).toBe("replace-the-servers-clustercrt");
});

test("the pages to which the UI links exist", () => {
  const keys =
    "trash. cluster.healing_ cluster. images. instances. storage. network. auth. oidc. acme. core.debug_ maas.";
  const ofSettings = groupsOf({}, keys.split(" "), "").map((group) => group.manual.split("#")[0]);
  const sections = "home instances trash pools networks addresses backups cluster risks operations access projects";
  const ofSections = [...sections.split(" "), "certificates", "settings", "notifications", "other"].map(helpFor);
  expect([...ofSettings, ...ofSections].filter((name) => !PAGES.has(name))).toEqual([]);
});
