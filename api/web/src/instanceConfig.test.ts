import { expect, test } from "vitest";
import type { Instance, Volume } from "./api/types";
import * as settings from "./instanceConfig";

test.each([
  ["", "GiB", ""],
  ["2", "GiB", "2GiB"],
  ["1.5", "GiB", "1536MiB"],
  ["50", "%", "50%"],
])("%s %s is the size %s", (number, unit, size) => {
  expect(settings.joinSize(number, unit)).toBe(size);
  expect(settings.joinSize(...settings.splitSize(size))).toBe(size);
});

test.each([
  ["own", ""],
  ["both", "From profile second"],
  ["hidden", "From a profile"],
  ["unset", ""],
])("the origin of the key %s", (key, origin) => {
  const expanded_config = { own: "1", both: "1", hidden: "1" };
  const instance = { config: { own: "1" }, expanded_config, profiles: ["first", "second"] } as unknown as Instance;
  const profiles = ["second", "first"].map((name) => ({ name, config: { own: "2", both: "1" } }));
  expect(settings.originOf(instance, profiles as never, "config", key)).toBe(origin);
});

const port = { port: "80", host: "", protocol: "tcp", address: "" };

test.each<[Partial<settings.PortRow>, settings.Workload, object]>([
  [{}, "container", { listen: "tcp:0.0.0.0:80", connect: "tcp:127.0.0.1:80" }],
  [{ host: "8080", address: "fd00::1" }, "application", { listen: "tcp:[fd00::1]:8080", connect: "tcp:0.0.0.0:80" }],
  [{}, "application", { listen: "tcp:0.0.0.0:80", connect: "tcp:0.0.0.0:80", keep_source: "ipv4" }],
  [{ address: "10.0.0.1" }, "vm", { listen: "tcp:10.0.0.1:80", connect: "tcp:0.0.0.0:80", nat: "true" }],
])("the port %j of a %s", (fields, workload, keys) => {
  const device = settings.portDevice({ ...port, ...fields }, workload);
  expect(device).toEqual({ type: "proxy", ...keys });
  expect(settings.portRow(device)).toEqual({ ...port, host: "80", ...fields });
});

test.each([{ port: "0" }, { port: "http" }, { host: "70000" }, { port: "80-81", host: "80" }])(
  "%j is refused",
  (fields) => {
    expect(() => settings.portDevice({ ...port, ...fields }, "container")).toThrow("port");
  },
);

test("a new device takes neither the name nor the place of another", () => {
  const data = { type: "disk", source: "root", path: "/data" };
  expect(settings.named([data], { root: { type: "disk", path: "/" } })).toEqual({ "root-2": data });
  expect(() => settings.named([data, data], {})).toThrow("/data is used twice");
});

const volumes = [{ type: "custom", pool: "p", name: "web-data", location: "m2" } as Volume];
const attach = (path: string, name: string, member = "", workload: settings.Workload = "container") =>
  settings.attachmentsOf([{ path, name, pool: "", size: "" }], {
    instance: "web",
    workload,
    pool: "p",
    member,
    volumes,
  })[0];

test("only a volume that the user names is reused", () => {
  expect(attach("/data", "").create?.name).toBe("web-data-2");
  expect(attach("/data", "web-data").create).toBeUndefined();
  expect(() => attach("/data", "web-data", "m1")).toThrow("is on m2");
});

test("only a virtual machine has volumes without a path", () => {
  expect(attach("", "", "", "vm").create?.content_type).toBe("block");
  for (const path of ["", "/", "data"]) expect(() => attach(path, "")).toThrow("Use a path");
});

test("variables are replaced, and an application's can be empty", () => {
  const rows = [
    { name: "A", value: "b=c" },
    { name: "E", value: "" },
  ];
  const keys = settings.variableKeys(rows, "application", { "environment.OLD": "1", "limits.cpu": "1" });
  expect(keys).toEqual({ "environment.OLD": "", "environment.A": "b=c", "oci.empty_variables": "E" });
  expect(settings.variableRows(settings.withoutEmpty(keys))).toEqual(rows);
  expect(() => settings.variableKeys(rows, "container")).toThrow("a value");
});

test("a separate copy has no volumes, ports or static addresses", () => {
  const devices = {
    root: { type: "disk", pool: "p", path: "/" },
    data: { type: "disk", pool: "p", source: "data" },
    http: { type: "proxy" },
    eth0: { type: "nic", "ipv4.address": "10.0.0.2" },
  };
  const none = { type: "none" };
  expect(settings.separateDevices(devices)).toEqual({ data: none, http: none, eth0: { type: "nic" } });
});

test("variants of a device are not offered as types", () => {
  const entity = (key: string) => ({ "device-conf": { keys: [{ [key]: {} }] } });
  const configs = { server: {}, "device-unix-char": entity("type"), "device-unix-usb": entity("vendorid") };
  expect(settings.deviceTypes(configs)).toEqual(["unix-char"]);
});
