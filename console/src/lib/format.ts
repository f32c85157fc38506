import { type Timestamp, timestampMs } from "@bufbuild/protobuf/wkt";

export type Numeric = number | bigint;

const whole = new Intl.NumberFormat("en-US");
const brief = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });

export function formatCount(n: Numeric): string {
  return whole.format(n);
}

/** Formats a rate. A moving average decays without reaching 0, so a tiny one is idle. */
export function formatRate(n: number): string {
  return brief.format(n < 0.05 ? 0 : n < 10 ? Math.round(n * 10) / 10 : Math.round(n));
}

export function formatBytes(bytes: Numeric): string {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
  let [n, unit] = [Number(bytes), 0];
  for (; n >= 1023.5 && unit < units.length - 1; unit++) n /= 1024;
  return `${Number(n.toFixed(unit === 0 || n >= 100 ? 0 : 1))} ${units[unit] ?? ""}`;
}

export function plural(n: Numeric, noun: string): string {
  return `${formatCount(n)} ${noun}${Number(n) === 1 ? "" : "s"}`;
}

/** Formats a duration approximately, with at most two units. */
export function formatAge(ms: Numeric): string {
  const s = Math.max(0, Math.floor(Number(ms) / 1000));
  if (s < 60) return s === 0 && ms > 0 ? "< 1 s" : `${s} s`;
  const parts = [
    [s / 86400, "d"],
    [(s / 3600) % 24, "h"],
    [(s / 60) % 60, "min"],
    [s % 60, "s"],
  ] as const;
  const first = parts.findIndex(([n]) => n >= 1);
  return parts
    .slice(first, first + 2)
    .filter(([n]) => n >= 1)
    .map(([n, unit]) => `${Math.floor(n)} ${unit}`)
    .join(" ");
}

/** Formats a local time as 2026-01-31 14:05:09.123, cut to a length. */
export function formatTime(time: Date | Timestamp, length = 19): string {
  const ms = time instanceof Date ? time.getTime() : timestampMs(time);
  const local = new Date(ms - new Date(ms).getTimezoneOffset() * 60_000);
  return local.toISOString().replace("T", " ").slice(0, length);
}

/** Formats a part of the keyspace, such as "25–50%". */
export function formatSlice(slice: { prefix: number; depth: number } | undefined): string {
  const { prefix = 0, depth = 0 } = slice ?? {};
  const percent = (n: number): number =>
    Number(((100 * n) / 2 ** depth).toFixed(Math.max(1, Math.ceil(depth / 3) - 1)));
  return `${percent(prefix)}–${percent(prefix + 1)}%`;
}

/** Replaces control characters, and those that hide or reorder text, with visible ones. */
export function visible(text: string, { keepLines = false } = {}): string {
  return text.replace(/[\p{Cc}\u061c\u200b\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff]/gu, (c) => {
    const code = c.charCodeAt(0);
    if (keepLines && (c === "\n" || c === "\t")) return c;
    return code < 0x20 ? String.fromCharCode(0x2400 + code) : `\\u${code.toString(16).padStart(4, "0")}`;
  });
}

/** Like `visible`, but it also marks the spaces that HTML would drop, so that the name can be read and copied. */
export function visibleName(name: string): string {
  return visible(name).replace(/^\s|\s$|\s(?=\s)/g, "\u2420");
}

/** Names a range as its topic's clients know it. */
export function formatRange(range: { seq: number; kafkaPartition?: number } | undefined): string {
  return range?.kafkaPartition === undefined ? `range ${range?.seq ?? 0}` : `partition ${range.kafkaPartition}`;
}

/** Compares texts as people do, so that "worker-2" comes before "worker-10". */
export const compareNaturally: (a: string, b: string) => number = new Intl.Collator("en", { numeric: true }).compare;
