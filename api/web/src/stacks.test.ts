import { expect, test } from "vitest";
import type { Instance } from "./api/types";
import { groupBy, inOrder, stackKeyOf, stackState } from "./stacks";

const instance = (status: string, more: object = {}) =>
  ({ name: "", status, config: {}, expanded_config: {}, ...more }) as Instance;
const running = instance("Running");
const job = (exit: string) =>
  instance("Stopped", { config: { "user.compose.service": "migrate", "volatile.last_state.exit_status": exit } });
const waiting = instance("Running", {
  config: { "user.compose.depends_on": '{"migrate": ["service_completed_successfully", false]}' },
});

test.each([
  [[running, running], "Running", "2 of 2 running"],
  [[running, instance("Stopped")], "Degraded", "1 of 2 running"],
  [[running, instance("Stopped", { ephemeral: true })], "Running", "1 of 1 running"],
  [[waiting, job("0")], "Running", "1 of 1 running"],
  [[waiting, job("1")], "Degraded", "1 of 2 running"],
  [[running, job("0")], "Degraded", "1 of 2 running"],
  [[instance("Running", { config: { "user.compose.depends_on": "{" } })], "Running", "1 of 1 running"],
  [[instance("Stopped"), instance("Stopped")], "Stopped", "0 of 2 running"],
  [[instance("Stopped", { failure: {} })], "Down", "0 of 1 running"],
  [[running, instance("Stopped", { failure: { is_restarting: true } })], "Restarting", "1 of 2 running"],
  [[instance("Error"), instance("Error")], "Error", ""],
])("the state of stack %#", (instances, status, text) => {
  expect(stackState(instances)).toEqual({ status, text });
});

test("a failing health check colours the stack", () => {
  expect(stackState([running], () => "unhealthy").status).toBe("Unhealthy");
});

test("stacks with the same name in two projects stay apart", () => {
  const rows = [
    { project: "a", stack: "shop" },
    { project: "a" },
    { project: "b", stack: "shop" },
    { project: "a" },
    { project: "a", stack: "shop" },
  ];
  expect(groupBy(rows, stackKeyOf)).toEqual([[rows[0], rows[4]], [rows[1]], [rows[2]], [rows[3]]]);
});

test("what starts first stops last, unless it has a stop priority", () => {
  const web = instance("Running", { name: "web" });
  const db = instance("Running", { name: "db", expanded_config: { "boot.autostart.priority": "10" } });
  const queue = instance("Running", { expanded_config: { "boot.autostart.priority": "5", "boot.stop.priority": "1" } });
  expect(inOrder([web, db, queue], "start")).toEqual([db, queue, web]);
  expect(inOrder([web, db, queue], "stop")).toEqual([queue, web, db]);
});
