import { expect, test } from "vitest";
import type { Access } from "./api/types";
import { rightsOf } from "./rights";

function inWeb(access: Partial<Access>, config = {}) {
  const projects = [{ name: "web", description: "", config, used_by: [] }];
  return rightsOf({ admin: false, server: [], projects: {}, instances: {}, ...access }, projects, "web");
}

test("changing inherited objects takes the entitlement in the default project too", () => {
  const web = ["can_view_images", "can_edit_images"];
  expect(inWeb({ projects: { web } }).may("view", "images")).toBe(true);
  expect(inWeb({ projects: { web } }).may("edit", "images")).toBe(false);
  expect(inWeb({ projects: { web, default: web } }).may("edit", "images")).toBe(true);
  expect(inWeb({ projects: { web } }, { "features.images": "true" }).may("edit", "images")).toBe(true);
});

test("only administrators change the shared networks", () => {
  const web = ["can_edit_networks"];
  expect(inWeb({ projects: { web, default: web } }).may("edit", "networks")).toBe(false);
  expect(inWeb({ admin: true }).may("edit", "networks")).toBe(true);
});

test("an instance without its own entitlements has those of all, whatever its name", () => {
  const { onInstance } = inWeb({ instances: { web: { "*": ["can_view"], db: ["can_view", "can_exec"] } } });
  expect(onInstance("can_exec", "db")).toBe(true);
  expect(onInstance("can_exec", "constructor")).toBe(false);
  expect(onInstance("can_view", "constructor")).toBe(true);
});
