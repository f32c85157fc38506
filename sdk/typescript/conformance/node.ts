// Runs the job at each URL on stdin.
import { createInterface } from "node:readline";
import { runJob } from "./adapter.js";

for await (const url of createInterface({ input: process.stdin })) void runJob(url);
process.exit();
