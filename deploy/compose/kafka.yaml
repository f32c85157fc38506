# Adds two Kafka listeners to each broker of compose.yaml. Containers use broker1:9092, and programs
# on the host use 127.0.0.1:9092. See README.md.
services:
  broker1:
    environment:
      MALACHI_KAFKA: 0.0.0.0:9092
      MALACHI_KAFKA_LISTENERS: host://0.0.0.0:9094?advertise=127.0.0.1:9092
    ports: ["127.0.0.1:9092:9094"]
  broker2:
    environment:
      MALACHI_KAFKA: 0.0.0.0:9092
      MALACHI_KAFKA_LISTENERS: host://0.0.0.0:9094?advertise=127.0.0.1:9192
    ports: ["127.0.0.1:9192:9094"]
  broker3:
    environment:
      MALACHI_KAFKA: 0.0.0.0:9092
      MALACHI_KAFKA_LISTENERS: host://0.0.0.0:9094?advertise=127.0.0.1:9292
    ports: ["127.0.0.1:9292:9094"]
