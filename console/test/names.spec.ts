import { expect, test } from "@playwright/test";
import { visibleName } from "../src/lib/format";
import { nameOfPath, groupPath } from "../src/lib/paths";
import { parsePatterns, printPatterns } from "../src/lib/patterns";
import { parsePosition } from "../src/records/position";

const names = ["team/app", "a%2Fb", "$Default", "a b", "a,b", '"', "ü", "100%", "..", "a?b#c", "*", "\x1b\n\u202e\x7f"];

test("any group name survives a URL and the form for grants", () => {
  for (const name of names) {
    const { hash } = new URL(`#${groupPath("orders", name)}`, "http://localhost/");
    expect(hash).not.toContain("?");
    expect(nameOfPath(hash.slice(1))).toBe(name);
  }
  expect(nameOfPath("/groups/orders/100%")).toBe("100%");
  expect(parsePatterns(printPatterns(names))).toEqual(names);
  expect(parsePatterns(" a b,c ")).toEqual(["a", "b", "c"]);
  expect(visibleName(" a  b c\n\u202e")).toBe("␠a␠ b c␊\\u202e");
});

test("positions keep every digit, or are refused", () => {
  expect([" 02 @ 20,000", "0@9007199254740993"].map(parsePosition)).toEqual(["2@20000", "0@9007199254740993"]);
  for (const text of ["2@", "@5", "2@-1", "2@1.5", "0@9223372036854775808"])
    expect(parsePosition(text)).toBeUndefined();
});
