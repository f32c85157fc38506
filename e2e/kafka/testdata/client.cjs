// A client for TestClientsResumeInAGroup.
const { Kafka, logLevel } = require("kafkajs");

async function main(broker, topic, first) {
  const kafka = new Kafka({ brokers: [broker], logLevel: logLevel.NOTHING, connectionTimeout: 30_000 });
  const values = Array.from({ length: 100 }, (_, i) => String(Number(first) + i));
  const producer = kafka.producer({ idempotent: true });
  await producer.connect();
  await producer.send({ topic, messages: values.map((value) => ({ key: value, value })) });
  await producer.disconnect();

  const consumer = kafka.consumer({ groupId: topic, maxWaitTimeInMs: 200 });
  await consumer.connect();
  await consumer.subscribe({ topic, fromBeginning: true });
  let left = values.length;
  await consumer.run({
    eachMessage: async ({ message }) => {
      console.log(String(message.value));
      // After a lost connection, the process would not end by itself.
      if (--left === 0) setImmediate(() => consumer.disconnect().then(() => process.exit()));
    },
  });
}

main(...process.argv.slice(2));
