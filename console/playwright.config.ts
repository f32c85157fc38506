import { defineConfig } from "@playwright/test";
import { execSync } from "node:child_process";

export default defineConfig({
  testDir: "test",
  workers: 1, // the tests share one cluster, and some of them stop its brokers
  timeout: 420_000,
  expect: { timeout: 120_000 },
  forbidOnly: !!process.env.CI,
  reporter: "list",
  use: {
    viewport: { width: 1280, height: 860 },
    timezoneId: "UTC",
    actionTimeout: 120_000,
    launchOptions: {
      executablePath: process.env.CHROMIUM ?? execSync("command -v chromium").toString().trim(),
      args: ["--disable-gpu", "--disable-quic"],
    },
  },
});
