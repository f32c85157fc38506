# Adds a Kafka listener to each broker of compose.yaml, for clients on the host. See README.md.
services:
  broker1:
    environment: {MALACHI_KAFKA: "0.0.0.0:9092", MALACHI_KAFKA_ADVERTISE: "127.0.0.1:9092"}
    ports: ["127.0.0.1:9092:9092"]
  broker2:
    environment: {MALACHI_KAFKA: "0.0.0.0:9092", MALACHI_KAFKA_ADVERTISE: "127.0.0.1:9192"}
    ports: ["127.0.0.1:9192:9092"]
  broker3:
    environment: {MALACHI_KAFKA: "0.0.0.0:9092", MALACHI_KAFKA_ADVERTISE: "127.0.0.1:9292"}
    ports: ["127.0.0.1:9292:9092"]
