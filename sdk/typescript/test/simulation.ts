import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { buildSync } from "esbuild";

/** Returns a random integer below `n`. */
export type Random = (n: number) => number;

function seeded(seed: number): Random {
  let state = seed;
  return (n) => {
    state = (state + 0x9e3779b9) | 0;
    const mixed = Math.imul(state ^ (state >>> 16), 0x21f0aaad);
    return (Math.imul(mixed ^ (mixed >>> 15), 0x735a2d97) >>> 8) % n;
  };
}

/** The source text of a rule, its broken replacement, and the violation that must follow. */
export type Mutation = [rule: string, broken: string, violation: RegExp];

/** Tests that a simulation passes with a module, and fails with each of its mutations. */
// eslint-disable-next-line @typescript-eslint/no-unnecessary-type-parameters -- it types the import
export function simulate<M>(
  path: string,
  run: (module: M, random: Random) => void,
  mutations: Record<string, Mutation>,
  seeds = 1000,
): void {
  const source = readFileSync(path, "utf8");
  const runSeeds = async (text: string): Promise<void> => {
    const stdin = { contents: text, loader: "ts", resolveDir: "src" } as const;
    const code = buildSync({ stdin, bundle: true, format: "esm", write: false }).outputFiles[0]?.text ?? "";
    const module = (await import(`data:text/javascript,${encodeURIComponent(code)}`)) as M;
    for (let seed = 1; seed <= seeds; seed++) {
      try {
        run(module, seeded(seed));
      } catch (cause) {
        throw new Error(`seed ${seed}: ${String(cause)}`, { cause });
      }
    }
  };
  test(`simulation of ${path}`, () => runSeeds(source));
  for (const [name, [rule, broken, violation]] of Object.entries(mutations)) {
    test(`negative control: ${name}`, async () => {
      assert.equal(source.split(rule).length, 2, `${path} must contain this once: ${rule}`);
      await assert.rejects(runSeeds(source.replace(rule, broken)), violation);
    });
  }
}
