import { toJson } from "@bufbuild/protobuf";
import { PolicySettingsSchema } from "@malachilog/client/v1/admin_pb";
import { expect, test } from "@playwright/test";
import { readFileSync } from "node:fs";
import { parseChange, printSetting } from "../src/policies/settings";

test("policy values mean the same as in the CLI", () => {
  const table = readFileSync(new URL("../../internal/settings/testdata/values.json", import.meta.url), "utf8");
  const rows = JSON.parse(table) as { setting: string; input: string; value?: unknown; text?: string }[];
  for (const field of PolicySettingsSchema.fields) {
    expect(parseChange({ [field.name]: "inherit" }).unset).toEqual([field.name]);
    for (const { setting, input, value, text } of rows.filter((row) => row.setting === field.name)) {
      const parse = () => parseChange({ [setting]: input }).settings;
      if (value === undefined) {
        expect(parse, input).toThrow(setting);
        continue;
      }
      expect(toJson(PolicySettingsSchema, parse()), input).toEqual({ [field.jsonName]: value });
      expect(printSetting(parse(), field), input).toBe(text);
    }
  }
});
