import { expect, test } from "@playwright/test";
import { listFields, maxFieldBytes } from "../src/records/fields";

const fieldsOf = (text: string) => Object.fromEntries(listFields(new TextEncoder().encode(text)));

test("JSON fields are found by their paths, with exact numbers", () => {
  const text = String.raw`{"id": 9007199254740993, "a" : [{"b": "x\"{,"}, [], null], "c": {"d": "\u00e9"}, "e": true}`;
  expect(fieldsOf(text)).toEqual({
    id: "9007199254740993",
    "a.0.b": 'x"{,',
    "a.1": "[]",
    "a.2": "null",
    "c.d": "é",
    e: "true",
  });
});

test("other values have no fields", () => {
  for (const text of ["", "5", "plain text", '{"cut": 1', `{"a": "${"x".repeat(maxFieldBytes)}"}`])
    expect(fieldsOf(text)).toEqual({});
});
