import { expect, test } from "vitest";
import { urlOf } from "./endpoints";

test.each([
  ["fixed", "192.0.2.1", "", "", "", "http://192.0.2.1"],
  ["fixed", "192.0.2.1", "tcp", "80", "8080", "http://192.0.2.1"],
  ["fixed", "192.0.2.1", "tcp", "8081", "80", "http://192.0.2.1:8081"],
  ["fixed", "2001:db8::1", "tcp", "444", "443", "https://[2001:db8::1]:444"],
  ["member", "0.0.0.0", "tcp", "443", "443", "https://server"],
  ["member", "192.0.2.1", "tcp", "15432", "5432", ""],
  ["member", "192.0.2.1", "udp", "80", "80", ""],
  ["member", "192.0.2.1", "tcp", "80-90", "80-90", ""],
  ["local", "127.0.0.1", "tcp", "80", "80", ""],
  ["interface", "", "", "", "", ""],
] as const)("%s %s %s %s->%s leads to %j", (type, address, protocol, ports, target_ports, url) => {
  expect(urlOf({ type, address, protocol, ports, target_ports }, "server")).toBe(url);
});
