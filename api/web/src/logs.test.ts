import { expect, test } from "vitest";
import { type Line, MAX_LINES, patternFor, withOutput } from "./logs";

const read = (pieces: string[][]) => pieces.reduce<Line[]>((lines, [name, text]) => withOutput(lines, name, text), []);

test.each([
  ["empty lines are kept", ["a one\r\n\r\ntwo\r\n"], ["a one", "a ", "a two"]],
  ["a line is continued", ["a o", "b other\n", "a ne\ntwo"], ["a one", "b other", "a two"]],
  ["a late line end adds no line", ["a one", "a \n", "a two\n"], ["a one", "a two"]],
  ["a colour is removed across pieces", ["a \x1b[3", "a 1mred\x1b[0m\x1b]0;title\x07\n"], ["a red"]],
])("%s", (_name, pieces, expected) => {
  const lines = read(pieces.map((piece) => [piece[0], piece.slice(2)]));
  expect(lines.map(({ source, text }) => `${source} ${text}`)).toEqual(expected);
});

test("the oldest lines are dropped", () => {
  const lines = read([["a", "x\n".repeat(MAX_LINES + 2)]]);
  expect([lines.length, lines[0].id]).toEqual([MAX_LINES, 3]);
});

test("a search is plain text in any case", () => {
  expect("GET /a.b?[1] /axb".split(patternFor("A.B?["))).toEqual(["GET /", "a.b?[", "1] /axb"]);
});
