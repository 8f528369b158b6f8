import { expect, test } from "vitest";
import { visitAt } from "./visits";

test.each([
  [["/launch", "/launch?search=a"], true],
  [["/launch", "/launch?project=default"], true],
  [["/launch", "/launch?project=shop"], false],
  [["/launch", "/profiles"], false],
  [["/launch", "/profiles", "/launch"], false],
])("%j is one visit: %s", (addresses, isOne) => {
  const visits = addresses.map((address) => visitAt(new URL(address, "https://host")));
  expect(visits[0] === visits.at(-1)).toBe(isOne);
});
