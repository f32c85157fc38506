// Writes three orders, and reads them as a member of a consumer group.
import { AdminService, Client, GroupConsumer, MalachiError, Producer, Reason, text } from "@malachilog/client";

const client = new Client({
  servers: [process.env.MALACHI_SERVER ?? "http://127.0.0.1:4040"],
  credential: process.env.MALACHI_KEY,
});
const topic = "orders-typescript";

try {
  await client.service(AdminService).createTopic({ name: topic });
} catch (error) {
  if (!(error instanceof MalachiError && error.reason === Reason.TOPIC_EXISTS)) throw error;
}

const producer = new Producer(client, topic);
for (const status of ["created", "paid", "shipped"]) await producer.enqueue({ key: "order-1", value: status });
await producer.close(); // returns when all three are durable

const billing = new GroupConsumer(client, topic, "billing");
for await (const record of billing) {
  console.log(text(record.key), text(record.value));
  if (text(record.value) === "shipped") billing.stop(); // commits, so the next run starts after it
}
