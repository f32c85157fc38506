// A producer for TestBurstsOfDefaultClientsDisturbNobody.
const { randomBytes } = require("node:crypto");
const { Kafka } = require("kafkajs");

// KafkaJS does not split a call. This keeps its batches within Kafka's default limit of 1 MB.
const recordsPerCall = 3000;

async function main(broker, topic, password, count, size) {
  const producer = new Kafka({ brokers: [broker], sasl: { mechanism: "plain", username: "any", password } }).producer();
  const value = randomBytes(Number(size));
  const messages = Array.from({ length: Number(count) }, (_, i) => ({ key: String(i), value }));
  await producer.connect();
  while (messages.length > 0) {
    await producer.send({ topic, messages: messages.splice(0, recordsPerCall) });
  }
  await producer.disconnect();
}

main(...process.argv.slice(2));
