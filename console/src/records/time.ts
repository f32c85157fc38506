import { parseDuration } from "../lib/units";

const absolute = /^(\d{4}-\d\d-(\d\d))(?:[T ](\d\d:\d\d(?::\d\d(?:\.\d+)?)?))? ?(Z|UTC|[+-]\d\d:?\d\d)?$/;

/**
 * Parses `2026-01-31 14:05`, which is local unless it has a zone, `1h ago` or `-1h`. It returns
 * undefined unless the result is a time that brokers accept.
 */
export function parseTime(text: string, now = Date.now()): Date | undefined {
  const [, date, day, clock = "00:00", zone = ""] = absolute.exec(text.trim()) ?? [];
  if (date && new Date(date).getUTCDate() !== Number(day)) return undefined; // such as February 31
  const time = new Date(date ? `${date}T${clock}${zone.replace("UTC", "Z")}` : now - parseAgeMs(text.trim()));
  return time.getTime() > 0 && time.getFullYear() <= 2200 ? time : undefined;
}

function parseAgeMs(text: string): number {
  const duration = text
    .replace(/^-| ago$/g, "")
    .replace(/(week|day|hour|minute|min|second)s?/g, (unit) => unit.charAt(0));
  try {
    return Number(parseDuration(duration) / 1_000_000n);
  } catch {
    return NaN;
  }
}

/** Names the browser's offset at a time, such as `UTC+05:30`. */
export function formatZone(time: Date): string {
  const minutes = time.getTimezoneOffset();
  const offset = new Date(Math.abs(minutes) * 60_000).toISOString().slice(11, 16);
  return minutes === 0 ? "UTC" : `UTC${minutes < 0 ? "+" : "-"}${offset}`;
}
