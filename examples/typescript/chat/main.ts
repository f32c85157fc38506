// `make run-chat` runs this: a temporary broker, and the chat's server on port PORT, or else 4080.
import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { AdminService, Client } from "@malachilog/client";
import { LocalBroker } from "./broker.js";
import { topic } from "./protocol.js";
import { createChatServer } from "./server.js";

const interrupted = new Promise((resolve) => process.on("SIGINT", resolve).on("SIGTERM", resolve));
const broker = new LocalBroker();
try {
  await broker.start();
  // In production, give the server a key that can only read and write the topic.
  const client = new Client({ servers: [broker.url], credential: broker.adminKey });
  // With the key index, loading one room does not scan the others.
  await client.service(AdminService).createPolicy({ name: topic, settings: { keyIndex: true } });
  await client.service(AdminService).createTopic({ name: topic, policy: topic });

  const server = createChatServer(client, broker.url).listen(Number(process.env.PORT ?? 4080), "127.0.0.1");
  await once(server, "listening");
  console.log(`Open http://localhost:${(server.address() as AddressInfo).port} (Ctrl-C stops the chat)`);
  await interrupted;
} finally {
  await broker.remove();
}
process.exit(); // closes the connections of the pages
