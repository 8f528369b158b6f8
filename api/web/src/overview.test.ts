import { expect, test } from "vitest";
import type { BackupSubject } from "./api/types";
import { backupOf, worstFailover } from "./overview";

const on = (target: string, status: BackupSubject["status"], hour?: string) => ({
  target,
  status,
  last_backup_at: hour ? `2030-01-01T${hour}:00:00Z` : null,
});

test.each([
  [[on("", "Unscheduled")], "", "Never"],
  [[on("a", "Pending")], "Pending", "Never"],
  [[on("a", "OK", "09")], "OK", "3 hours ago"],
  [[on("a", "OK", "09"), on("b", "Failed", "01")], "Failed", "3 hours ago"],
])("%j is %s, %s", (subjects, status, text) => {
  expect(backupOf([subjects], Date.parse("2030-01-01T12:00:00Z"))).toMatchObject({ status, text });
});

test.each([
  [[[on("a", "OK", "09")], [on("a", "OK", "01")]], "11 hours ago"],
  [[[on("a", "OK", "09")], [on("a", "Pending")]], "Never"],
  [[[on("a", "OK", "09")], [on("a", "Excluded")]], "3 hours ago"],
])("the backup of the stack %j is from %s", (instances, text) => {
  expect(backupOf(instances, Date.parse("2030-01-01T12:00:00Z")).text).toBe(text);
});

test.each([
  [["Protected", "Protected"], "Protected"],
  [["Protected", "Degraded", "Unprotected"], "Unprotected"],
  [["Protected", "Unknown"], "Unknown"],
  [["", ""], ""],
])("a stack with %j is %j", (states, worst) => {
  expect(worstFailover(states)).toBe(worst);
});
