import { expect, test } from "@playwright/test";
import { diffLines, parseReferences, printReferences, printSchema } from "../src/schemas/text";

test("a diff is a shortest edit, and a huge one still has both texts", () => {
  const diff = (a: string, b: string): string =>
    diffLines(a.split(""), b.split(""))
      .map((line) => line.join(""))
      .join("");
  expect([diff("abcd", "axcyd"), diff("", "a"), diff("aa", "a"), diff("ab", "ba")]).toEqual([
    " a-b+x c+y d",
    "+a",
    " a-a",
    "-a b+a",
  ]);
  const before = Array.from({ length: 30_000 }, (_, i) => String(i));
  const lines = diffLines(before, before.toReversed());
  const without = (change: string): string =>
    lines
      .filter((line) => line[0] !== change)
      .map((line) => line[1])
      .join();
  expect([without("+"), without("-")]).toEqual([before.join(), before.toReversed().join()]);
});

test("schemas and references survive the form", () => {
  expect(printSchema('{"default":9007199254740993}')).toBe('{\n  "default": 9007199254740993\n}');
  const references = [{ name: "a/b.proto", subject: "x=y@z", version: 2 }];
  expect(parseReferences(printReferences(references).join("\n"))).toEqual(references);
  expect(() => parseReferences("a=b")).toThrow("NAME=SUBJECT@VERSION");
});
