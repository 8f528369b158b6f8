import { expect, test } from "vitest";
import { period, schedule } from "./format";

test.each([
  ["", "Not scheduled"],
  ["@daily", "Daily"],
  ["5 2 * * *", "Daily at 2:05, server time"],
  ["5 2 * * 1", "On the cron schedule 5 2 * * 1"],
])("the schedule %j", (text, words) => {
  expect(schedule(text)).toBe(words);
});

test("a period tells months from minutes", () => {
  expect(period("1m 7d 30M")).toBe("1 month 7 days 30 minutes");
});
