// Exact conversions between what people type and the API's numbers. They follow internal/values, and
// both are tested against internal/settings/testdata/values.json.

/** In ascending order. */
const sizeUnits: [string, bigint][] = [
  ["B", 1n],
  ...["k", "M", "G", "T"].flatMap((prefix, i): [string, bigint][] => [
    [`${prefix}B`, 1000n ** BigInt(i + 1)],
    [`${prefix.toUpperCase()}iB`, 1024n ** BigInt(i + 1)],
  ]),
];

const second = 1_000_000_000n;
const [minute, hour, day] = [60n * second, 3600n * second, 86400n * second];
const timeUnits: [RegExp, bigint][] = [
  [/^(ns|nanoseconds?)$/, 1n],
  [/^([uµμ]s|microseconds?)$/, 1000n],
  [/^(ms|msecs?|milliseconds?)$/, 1_000_000n],
  [/^(s|secs?|seconds?)$/, second],
  [/^(m|mins?|minutes?)$/, minute],
  [/^(h|hrs?|hours?)$/, hour],
  [/^(d|days?)$/, day],
  [/^(w|weeks?)$/, 7n * day],
];

/** Multiplies a number such as 1.5, 1e6 or 1 000, and rounds down. A number of ones must be whole. */
function scale(text: string, unit: bigint): bigint | undefined {
  let number = text.trim();
  if (/^\d{1,3}([\s_'’]\d{3})+(\.\d*)?$/.test(number)) number = number.replace(/[^\d.]/g, "");
  const [, whole = "", fraction = "", exponent = "0"] = /^(\d*)(?:\.(\d*))?(?:e(\d\d?))?$/.exec(number) ?? [];
  if (whole + fraction === "") return undefined;
  const product = BigInt(whole + fraction) * unit * 10n ** BigInt(exponent);
  const divisor = 10n ** BigInt(fraction.length);
  return unit === 1n && product % divisor !== 0n ? undefined : product / divisor;
}

export function parseSize(text: string): bigint {
  const [, number = "", prefix = ""] = /^(.*?)([kmgt]i?)?(?:b|bytes?)?$/.exec(text.trim().toLowerCase()) ?? [];
  const bytes = scale(number, sizeUnits.find(([name]) => name.toLowerCase() === `${prefix}b`)?.[1] ?? 1n);
  if (bytes === undefined || bytes >= 2n ** 63n) {
    throw new Error(`"${text}" is not a size: write it like 256MiB or 1.5GB`);
  }
  return bytes;
}

export function printSize(bytes: bigint): string {
  const [name, unit] = sizeUnits.findLast(([, unit]) => bytes >= unit && bytes % unit === 0n) ?? ["B", 1n];
  return `${bytes / unit}${name}`;
}

/** Returns nanoseconds. */
export function parseDuration(text: string): bigint {
  if (scale(text, 1n) === 0n) return 0n;
  let total = 0n;
  const rest = text.trim().replace(/([\d\s._'’]+)([a-zµμ]+)/giy, (part, number: string, name: string) => {
    const unit = timeUnits.find(([names]) => names.test(name.toLowerCase()))?.[1];
    const value = unit && name !== "M" ? scale(number, unit) : undefined; // M could mean months
    total += value ?? 0n;
    return value === undefined ? part : "";
  });
  if (rest !== "" || text.trim() === "" || total >= 2n ** 63n) {
    throw new Error(`"${text}" is not a duration: write it like 90s, 1h30m or 7d`);
  }
  return total;
}

export function printDuration(ns: bigint): string {
  if (ns >= day) return `${ns / day}d${ns % day ? printDuration(ns % day) : ""}`;
  if (ns >= minute) {
    const hours = ns >= hour ? `${ns / hour}h` : "";
    const minutes = ns % hour ? `${(ns % hour) / minute}m` : "";
    return hours + minutes + (ns % minute ? `${(Number(ns % minute) / 1e9).toFixed(9).replace(/\.?0+$/, "")}s` : "");
  }
  const n = Number(ns);
  return n >= 1e9 || n === 0 ? `${n / 1e9}s` : n >= 1e6 ? `${n / 1e6}ms` : n >= 1e3 ? `${n / 1e3}µs` : `${n}ns`;
}

export function parseCount(text: string, max = 2n ** 31n - 1n): bigint {
  const n = scale(text, 1n);
  if (n === undefined || n > max) throw new Error(`"${text}" is not a number from 0 to ${max}: write only digits`);
  return n;
}
