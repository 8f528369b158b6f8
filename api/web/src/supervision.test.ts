import { expect, test } from "vitest";
import type { Config } from "./api/types";
import { withoutEmpty } from "./instanceConfig";
import { RESTART, type Supervision, changedKeys, describeCheck, describeRestart, supervisionOf } from "./supervision";

const HTTP = { "healthcheck.http": "80/up" };
const BOTH = { ...HTTP, "healthcheck.tcp": "22" };

test.each<[Config, Partial<Supervision>, Config, Config]>([
  [{}, {}, {}, {}],
  [{ ...BOTH, "boot.autorestart": "on-failure:3" }, {}, {}, { ...BOTH, "boot.autorestart": "on-failure:3" }],
  [{ "healthcheck.interval": "5" }, {}, {}, { "healthcheck.interval": "5" }],
  [HTTP, { check: "tcp", tcp: " 22" }, {}, { "healthcheck.tcp": "22" }],
  [HTTP, { check: "" }, {}, {}],
  [HTTP, { check: "off" }, {}, { ...HTTP, healthcheck: "false" }],
  [{ ...HTTP, healthcheck: "false" }, { check: "http" }, {}, HTTP],
  [{}, { check: "http", http: "80/up" }, { healthcheck: "false" }, { ...HTTP, healthcheck: "true" }],
  [{ healthcheck: "true" }, { restart: "true" }, { healthcheck: "false" }, { healthcheck: "true", [RESTART]: "true" }],
])("%j, changed by %j with the profiles' %j, becomes %j", (own, change, inherited, expected) => {
  const keys = changedKeys(own, { ...supervisionOf(own), ...change }, inherited);
  expect(withoutEmpty({ ...own, ...keys })).toEqual(expected);
});

test.each<[Config, string]>([
  [{ "healthcheck.interval": "5" }, ""],
  [{ ...BOTH, "healthcheck.interval": "5" }, "GET /up on port 80, TCP port 22, every 5 seconds"],
  [{ "healthcheck.command": "login secret" }, "Command"],
  [{ ...HTTP, healthcheck: "no" }, "Off"],
])("the check %j is %j", (config, text) => expect(describeCheck(config)).toBe(text));

test.each([
  ["1", "Whenever it stops by itself"],
  ["false", "Never"],
  ["on-failure:3", "After a crash, at most 3 times in a row"],
])("the policy %s is %j", (value, text) => expect(describeRestart(value)).toBe(text));
