import { expect, test } from "vitest";
import { overrides, sshKeys } from "./launch";

const disk = { type: "disk", path: "/", pool: "slow", "limits.read": "1MB" };
const lan = { type: "nic", nictype: "bridged", parent: "br0", "security.mac_filtering": "true" };

test("an override has the name and the protections of the profile's device", () => {
  expect(overrides({ disk, lan }, "", "", "br0")).toEqual({});
  expect(overrides({ disk, lan }, "", "1GiB", "br1")).toEqual({
    disk: { ...disk, size: "1GiB" },
    lan: { type: "nic", network: "br1", "security.mac_filtering": "true" },
  });
  expect(overrides({}, "fast", "", "")).toEqual({ root: { type: "disk", path: "/", pool: "fast" } });
});

test("a private key is not sent", () => {
  expect(() => sshKeys("root", "BEGIN OPENSSH PRIVATE KEY")).toThrow(".pub");
});
