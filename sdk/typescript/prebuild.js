// Prepares the directories for tsc. It is not a shell command, because npm uses cmd.exe on Windows.
import { cpSync, mkdirSync, rmSync, writeFileSync } from "node:fs";

for (const directory of ["dist", "src/gen"]) rmSync(directory, { recursive: true, force: true });
cpSync("../../gen/ts", "src/gen", { recursive: true });
mkdirSync("dist/cjs", { recursive: true });
writeFileSync("dist/cjs/package.json", '{"type":"commonjs","sideEffects":false}\n');
