import { expect, test } from "vitest";
import type { Volume } from "./api/types";
import { BLANK, type Draft, type Source, commandsOf, overrides, planOf, sshKeys } from "./launch";
import type { Workload } from "./instanceConfig";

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

test("a bridge of the host becomes the parent of the NIC", () => {
  expect(overrides({ lan }, "", "", "bridge:br0")).toEqual({});
  expect(overrides({ eth0: { type: "nic", name: "eth0", network: "lxdbr0" } }, "", "", "bridge:br1")).toEqual({
    eth0: { type: "nic", name: "eth0", nictype: "bridged", parent: "br1" },
  });
});

test("a private key is not sent", () => {
  expect(() => sshKeys("root", "BEGIN OPENSSH PRIVATE KEY")).toThrow(".pub");
});

const old = { type: "custom", pool: "slow", name: "old", location: "m2" } as Volume;
const image: Source = { kind: "image", fingerprint: "abc", label: "debian" };
const file = { name: "old" } as File;
const row = (path: string, name = "", size = "") => ({ path, name, size, pool: "" });

function plan(fields: Partial<Draft>, source = image, workload: Workload = "container") {
  const draft = { ...BLANK, name: "web", ...fields };
  const context = { instance: "web", workload, pool: draft.pool || "slow", member: draft.target, volumes: [old] };
  return planOf(draft, source, context, { root: disk, lan });
}

test("an existing volume decides the member, and a new one follows it", () => {
  const { devices, later, volumes } = plan({ volumes: [row("/a", "old"), row("/b")] });
  expect([Object.keys(devices), Object.keys(later), volumes.map((volume) => volume.name)]).toEqual([
    ["old"],
    ["web-b"],
    ["web-b"],
  ]);
});

test("fields that the source hides have no effect", () => {
  const fields = { sshKeys: "key", firmware: "bios", cpus: "2" };
  expect(plan(fields, { kind: "registry", reference: "nginx" }, "application").config).toEqual({ "limits.cpu": "2" });
  expect(plan({ ...fields, lock: true }, { kind: "export", file })).toMatchObject({ config: {}, last: {} });
});

test("an upload replaces no volume, and an existing ISO must be on the member", () => {
  expect(plan({}, { kind: "iso", file }, "vm").upload?.name).toBe("old-2");
  expect(plan({}, { kind: "iso", file, volume: old }, "vm").upload).toBeUndefined();
  expect(() => plan({ target: "m1" }, { kind: "iso", volume: old }, "vm")).toThrow("is on m2");
});

test.each<[Partial<Draft>, Source, string]>([
  [{ userData: "it's" }, image, "lxc init debian web --config 'cloud-init.user-data=it'\\''s' --project p"],
  [{ size: "2GiB" }, image, "lxc config device override web root size=2GiB --project p"],
  [{ target: "m1", volumes: [row("/d", "", "1GiB")] }, image, "create slow web-d size=1GiB --project p --target m1"],
  [{ volumes: [row("/d")] }, image, `--target "$(lxc list '^web$' -cL -fcsv --project p)"`],
  [{ protect: true }, image, "lxd-node protect web --project p"],
  [{ lock: true }, image, "lxc config set web security.protection.delete=true"],
  [{}, { kind: "registry", reference: "nginx" }, "lxd-node launch nginx web --no-start"],
  [{}, { kind: "backup", id: "1a", of: "-a;b" }, "--name web --project p -- '-a;b'"],
  [{ pool: "fast" }, { kind: "export", file }, "lxc import old web --storage fast"],
  [{}, { kind: "backup", id: "1a", of: "db" }, "lxd-node backup restore db --backup 1a --name web"],
])("the commands for %j", (fields, source, expected) => {
  expect(commandsOf(plan(fields, source), "p", true)).toContain(expected);
});
