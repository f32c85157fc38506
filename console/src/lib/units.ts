// Exact conversions between what people type and the API's numbers, with the units of the CLI.

const sizeUnits: [string, bigint][] = [
  ...["PiB", "TiB", "GiB", "MiB", "KiB"].map((unit, i): [string, bigint] => [unit, 1024n ** BigInt(5 - i)]),
  ...["PB", "TB", "GB", "MB", "kB"].map((unit, i): [string, bigint] => [unit, 1000n ** BigInt(5 - i)]),
  ["B", 1n],
];

const second = 1_000_000_000n;
const timeUnits: [string, bigint][] = [
  ["d", 86400n * second],
  ["h", 3600n * second],
  ["m", 60n * second],
  ["s", second],
  ["ms", 1_000_000n],
  ["us", 1000n],
  ["ns", 1n],
];

function scale(decimal: string, unit: bigint): bigint {
  const [whole = "", fraction = ""] = decimal.split(".");
  return (BigInt(whole + fraction) * unit) / 10n ** BigInt(fraction.length);
}

export function parseSize(text: string): bigint {
  const [, number, name] = /^(\d+(?:\.\d+)?) ?([a-z]*)$/i.exec(text.trim()) ?? [];
  const unit = sizeUnits.find(([unit]) => unit.toLowerCase() === (name?.toLowerCase() || "b"))?.[1];
  if (!number || !unit || (unit === 1n && number.includes(".")) || scale(number, unit) >= 2n ** 63n) {
    throw new Error(`"${text}" is not a size: write it like 256MiB or 1.5GB`);
  }
  return scale(number, unit);
}

export function printSize(bytes: bigint): string {
  const [name, unit] = sizeUnits.find(([, unit]) => bytes >= unit && bytes % unit === 0n) ?? ["B", 1n];
  return `${bytes / unit}${name}`;
}

/** Returns nanoseconds. */
export function parseDuration(text: string): bigint {
  let total = 0n;
  const rest = text.trim().replace(/(\d+(?:\.\d+)?) ?(ms|us|ns|[wdhms]) ?/g, (_, number: string, name: string) => {
    total += scale(number, timeUnits.find(([unit]) => unit === name)?.[1] ?? 7n * 86400n * second);
    return "";
  });
  if ((rest !== "" || text.trim() === "" || total >= 2n ** 63n) && text.trim() !== "0") {
    throw new Error(`"${text}" is not a duration: write it like 90s, 1h30m or 7d`);
  }
  return total;
}

export function printDuration(nanoseconds: bigint): string {
  let text = "";
  for (const [name, unit] of timeUnits) {
    if (nanoseconds >= unit) text += `${nanoseconds / unit}${name}`;
    nanoseconds %= unit;
  }
  return text || "0s";
}

export function parseCount(text: string, max = 2n ** 31n - 1n): bigint {
  if (!/^\d+$/.test(text.trim()) || BigInt(text) > max) {
    throw new Error(`"${text}" is not a number from 0 to ${max}: write only digits`);
  }
  return BigInt(text);
}
