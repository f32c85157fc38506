/** Checks for the arguments of JavaScript callers, which no compiler has seen. */
import { invalid } from "./errors.js";

export function describeType(value: unknown): string {
  return value === null ? "null" : `of type ${typeof value}`;
}

export function checkName(name: string, value: unknown): string {
  if (typeof value !== "string") throw invalid(`${name} is ${describeType(value)}: use a string`);
  return value;
}

export function checkOptions<T extends object>(options: T): T {
  const value: unknown = options;
  if (typeof value !== "object" || value === null) {
    throw invalid(`the options are ${describeType(value)}: use an object`);
  }
  const { signal } = value as { signal?: Partial<AbortSignal> | null };
  if (signal && !signal.addEventListener) throw invalid("signal is not an AbortSignal: use a controller's signal");
  return options;
}

/** Throws unless each of the named options is a function or is absent. */
export function checkFunctions<T extends object>(options: T, ...names: (keyof T & string)[]): void {
  for (const name of names) {
    const value = options[name];
    if (value && typeof value !== "function") throw invalid(`${name} is ${describeType(value)}: use a function`);
  }
}

/** Returns the milliseconds of a number or a Date, even one from another realm, or else NaN. */
export function toMilliseconds(time: unknown): number {
  const valid = typeof time === "number" || Object.prototype.toString.call(time) === "[object Date]";
  return valid ? new Date(time as number).getTime() : NaN;
}
