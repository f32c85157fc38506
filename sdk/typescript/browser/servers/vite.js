// Usage: node vite.js PORT UPSTREAM. Apart from the proxy, the server has its default settings.
import { createServer } from "vite";

const [port, target] = process.argv.slice(2);
const proxy = { "/v1": target, "/malachi.v1.": target };
const server = await createServer({ server: { host: "127.0.0.1", port: Number(port), strictPort: true, proxy } });
await server.listen();
console.log("listening");
