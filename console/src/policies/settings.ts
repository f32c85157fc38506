// Converts policy settings to and from the text that the CLI uses.
import { create, type DescField, isFieldSet } from "@bufbuild/protobuf";
import type { Duration } from "@bufbuild/protobuf/wkt";
import { Code, MalachiError } from "@malachilog/client";
import { type PolicySettings, PolicySettingsSchema } from "@malachilog/client/v1/admin_pb";
import { parseCount, parseDuration, parseSize, printDuration, printSize } from "../lib/units";

interface Kind {
  parse: (text: string) => unknown;
  print: (value: never) => string;
  /** All valid values, if there are few. */
  options?: string[];
}

const count: Kind = { parse: (text) => Number(parseCount(text)), print: String };
const rate: Kind = { parse: (text) => parseCount(text, 2n ** 63n - 1n), print: String };
const size: Kind = { parse: parseSize, print: printSize };
const duration: Kind = {
  parse: (text) => ({ seconds: parseDuration(text) / 10n ** 9n, nanos: Number(parseDuration(text) % 10n ** 9n) }),
  print: (d: Duration) => printDuration(d.seconds * 10n ** 9n + BigInt(d.nanos)),
};
/** A string, with a keyword that stands for the empty one. */
const nameOr = (keyword: string): Kind => ({
  parse: (text) => (text === keyword ? "" : text),
  print: (text: string) => text || keyword,
});
const oneOf = (...options: string[]): Kind => ({ parse: String, print: String, options });
const toggle: Kind = {
  parse: (text) => text === "on",
  print: (on: boolean) => (on ? "on" : "off"),
  options: ["on", "off"],
};
const orOff = (kind: Kind): Kind => ({
  parse: (text) => ({
    bound: /^(off|never|none|unlimited|forever)$/i.test(text)
      ? { case: "off", value: true }
      : { case: "max", value: kind.parse(text) },
  }),
  print: ({ bound }: { bound: { case: string; value: never } }) =>
    bound.case === "max" ? kind.print(bound.value) : "off",
});

export interface Setting extends Kind {
  field: DescField;
  help: string;
}

const { field } = PolicySettingsSchema;
const setting = (field: DescField, kind: Kind, help: string): Setting => ({ ...kind, field, help });

export const sections: Record<string, Setting[]> = {
  Retention: [
    setting(field.retentionMaxAge, orOff(duration), "Delete segments this long after they were sealed"),
    setting(field.retentionMaxBytes, orOff(size), "Delete the oldest segments of a topic beyond this size"),
    setting(field.groupMaxIdle, orOff(duration), "Delete consumer groups without members after this time"),
  ],
  "Tiered storage": [
    setting(field.tiering, toggle, "Upload sealed segments to the bucket"),
    setting(field.tieringBucket, nameOr("own"), "Bucket URL, or own for the brokers' bucket"),
    setting(field.tieringStorageClass, nameOr("own"), "Storage class, or own for the bucket's default"),
    setting(field.tieringDelay, duration, "Time between sealing and uploading"),
    setting(field.localRetentionMaxAge, orOff(duration), "Evict uploaded segments from the brokers at this age"),
    setting(field.localRetentionMaxBytes, orOff(size), "Evict uploaded segments of a topic beyond this size"),
  ],
  Keys: [
    setting(field.keyIndex, toggle, "Index keys, so that reads by key need no scan"),
    setting(field.compaction, toggle, "Delete all but the last record of each key; needs a bucket"),
    setting(field.tombstoneRetention, orOff(duration), "Delete compacted tombstones and erase markers after this time"),
  ],
  Records: [setting(field.recordMaxBytes, size, "Refuse records above this size, from 1MiB to 7936KiB")],
  Schemas: [
    setting(field.validateKeys, toggle, "Refuse keys that fit no schema of the subject TOPIC-key"),
    setting(field.validateValues, toggle, "Refuse values that fit no schema of the subject TOPIC-value"),
  ],
  Replication: [
    setting(field.replicationFactor, count, "Replicas per segment"),
    setting(field.acks, oneOf("quorum", "all"), "Replicas that must fsync a write"),
    setting(field.minReplicas, count, "Live replicas required to open a segment"),
    setting(field.spreadBy, nameOr("off"), "Broker attribute that defines failure domains, or off"),
    setting(field.minDomains, count, "Failure domains per replica set"),
    setting(field.placement, oneOf("soft", "hard"), "With hard, writes wait if there are too few domains"),
  ],
  "Segments and splits": [
    setting(field.segmentMaxBytes, size, "Seal a segment at this size"),
    setting(field.segmentMaxAge, duration, "Seal a segment at this age"),
    setting(field.splitBytesPerSecond, orOff(size), "Split a range that sustains this many bytes per second"),
    setting(field.splitRecordsPerSecond, orOff(rate), "Split a range that sustains this many records per second"),
    setting(field.maxRanges, count, "Stop automatic splits at this many ranges"),
    setting(field.splitForConsumers, toggle, "Split ranges for a group that falls behind with idle members"),
    setting(field.mergeAfter, orOff(duration), "Merge automatically split ranges that are quiet for this long"),
  ],
};

const all = Object.values(sections).flat();

/** Returns the value of a setting, or "" if it is not set. */
export function printSetting(settings: PolicySettings | undefined, field: DescField): string {
  if (!settings || !isFieldSet(settings, field)) return "";
  return all.find((s) => s.field === field)?.print(settings[field.localName as keyof PolicySettings] as never) ?? "";
}

export interface Change {
  settings: PolicySettings;
  unset: string[];
}

/** Converts edited texts, by setting name. An empty text or "inherit" makes the setting inherited. */
export function parseChange(edits: Record<string, string>): Change {
  const [values, unset] = [{} as Record<string, unknown>, [] as string[]];
  for (const { field, parse } of all) {
    const text = edits[field.name]?.trim();
    try {
      if (text === "" || text === "inherit") unset.push(field.name);
      else if (text) values[field.localName] = parse(text);
    } catch (cause) {
      throw new MalachiError(Code.InvalidArgument, `${field.name}: ${(cause as Error).message}`);
    }
  }
  return { settings: create(PolicySettingsSchema, values), unset };
}
