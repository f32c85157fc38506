// A client for TestClientsSurviveEveryRetryableCode.
const kafkajs = require("kafkajs");

const batch = { topic: "out", messages: [{ value: "v" }] };

async function use(client, work) {
  try {
    await client.connect();
    await work(client);
  } finally {
    await client.disconnect();
  }
}

async function transact(producer, id) {
  const transaction = await producer.transaction();
  await transaction.send(batch);
  const topics = [{ topic: "in", partitions: [{ partition: 0, offset: "1" }] }];
  await transaction.sendOffsets({ consumerGroupId: id, topics });
  await transaction.commit();
}

async function consume(consumer, topic) {
  await consumer.subscribe({ topic, fromBeginning: true });
  await new Promise((resolve, reject) => {
    consumer.on(consumer.events.COMMIT_OFFSETS, resolve);
    consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || reject(payload.error));
    const eachMessage = () => consumer.commitOffsets([{ topic, partition: 0, offset: "1" }]);
    consumer.run({ autoCommit: false, eachMessage }).catch(reject);
  });
}

function runTask(kafka, task, topic, id) {
  const resources = [{ type: kafkajs.ConfigResourceTypes.TOPIC, name: id, configEntries: [] }];
  const acl = {
    resourceType: kafkajs.AclResourceTypes.TOPIC,
    resourceName: id,
    resourcePatternType: kafkajs.ResourcePatternTypes.LITERAL,
    principal: "User:app",
    host: "*",
    operation: kafkajs.AclOperationTypes.READ,
    permissionType: kafkajs.AclPermissionTypes.ALLOW,
  };
  const member = { groupId: id, maxWaitTimeInMs: 500, heartbeatInterval: 500 };
  const admin = (call) => () => use(kafka.admin(), call);
  return {
    produce: () => use(kafka.producer({ idempotent: true }), (p) => p.send(batch)),
    transact: () => use(kafka.producer({ idempotent: true, transactionalId: id }), (p) => transact(p, id)),
    consume: () => use(kafka.consumer(member), (c) => consume(c, topic)),
    ListGroups: admin((a) => a.listGroups()),
    DescribeGroups: admin((a) => a.describeGroups([id])),
    DeleteGroups: admin((a) => a.deleteGroups([id])),
    DeleteRecords: admin(async (a) => {
      await a.fetchTopicOffsets(topic); // loads the topic's metadata
      await a.deleteTopicRecords({ topic, partitions: [{ partition: 0, offset: "0" }] });
    }),
    CreateTopics: admin((a) => a.createTopics({ topics: [{ topic: id }] })),
    DeleteTopics: admin((a) => a.deleteTopics({ topics: [id] })),
    CreatePartitions: admin((a) => a.createPartitions({ topicPartitions: [{ topic: id, count: 2 }] })),
    AlterConfigs: admin((a) => a.alterConfigs({ resources })),
    DescribeConfigs: admin((a) => a.describeConfigs({ resources })),
    DescribeACLs: admin((a) => a.describeAcls(acl)),
    CreateACLs: admin((a) => a.createAcls({ acl: [acl] })),
    DeleteACLs: admin((a) => a.deleteAcls({ filters: [acl] })),
  }[task]?.();
}

async function runTrial(broker, task, name, topic) {
  const config = { brokers: [broker], clientId: name, logLevel: kafkajs.logLevel.NOTHING, connectionTimeout: 30_000 };
  for (let attempt = 0; attempt < 2; attempt++) {
    try {
      await runTask(new kafkajs.Kafka(config), task, topic, name + attempt);
      console.log(`${name} done`);
      return;
    } catch (error) {
      console.log(`${name} reported ${error}`);
    }
  }
}

// After any error of LeaveGroup, KafkaJS also rejects a promise that no application can reach.
process.on("unhandledRejection", (error) => {
  if (!error.stack.includes("leaveGroup")) throw error;
});

const [broker, ...trials] = process.argv.slice(2);
const workers = Array.from({ length: 24 }, async () => {
  while (trials.length > 0) await runTrial(broker, ...trials.shift().split(","));
});
// After a lost connection, the process would not end by itself.
Promise.all(workers).then(() => process.exit());
