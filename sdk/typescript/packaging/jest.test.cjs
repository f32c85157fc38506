const { create, fromBinary, toBinary } = require("@bufbuild/protobuf");
const { Client, MalachiError, Producer } = require("@malachilog/client");
const { openTelemetry } = require("@malachilog/client/otel");
const pb = require("@malachilog/client/v1/produce_pb");

test("a producer works in Jest's sandbox", async () => {
  const stored = [];
  const fetch = async (url, { body }) => {
    const headers = { "Content-Type": "application/proto" };
    if (url.endsWith("/GetRoutes")) {
      const routes = create(pb.GetRoutesResponseSchema, { level: 23 });
      return new Response(toBinary(pb.GetRoutesResponseSchema, routes), { headers });
    }
    if (!url.endsWith("/Produce")) return new Response(new Uint8Array(), { headers });
    stored.push(...fromBinary(pb.ProduceRequestSchema, body).records);
    const response = create(pb.ProduceResponseSchema, { results: [{ recordCount: 1 }] });
    return new Response(toBinary(pb.ProduceResponseSchema, response), { headers });
  };
  const producer = new Producer(new Client({ servers: "http://a.test", fetch, tracer: openTelemetry() }), "orders");
  await producer.send({ value: Buffer.from("paid"), time: new Date() });
  await expect(producer.send({})).rejects.toBeInstanceOf(MalachiError);
  expect(stored).toHaveLength(1);
});
