import { defineConfig } from "vite";

const broker = process.env.MALACHI_SERVER ?? "http://127.0.0.1:4040";

export default defineConfig({
  base: "./", // so that a proxy can serve the broker under a path
  resolve: { dedupe: ["@bufbuild/protobuf"] },
  server: { proxy: { "/malachi.v1.": broker, "/registry/": broker }, fs: { allow: [".."] } },
  build: {
    outDir: "../gen/console/dist",
    emptyOutDir: true,
    assetsInlineLimit: 0, // the content security policy allows no data: URLs
    chunkSizeWarningLimit: 1000, // a broker test checks the gzipped size
    modulePreload: false,
    license: { fileName: "console/licenses.json" },
    rolldownOptions: {
      // See services/api/console for why the names have no hash.
      output: { entryFileNames: "console/app.js", assetFileNames: "console/app[extname]" },
      checks: { moduleLevelDirective: false },
    },
  },
});
