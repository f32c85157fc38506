import { AdminService, Client, Producer } from "@malachilog/client";
import { openTelemetry } from "@malachilog/client/otel";
import type { ListTopicsResponse } from "@malachilog/client/v1/admin_pb";

export async function use(): Promise<ListTopicsResponse> {
  const client = new Client({ servers: "http://127.0.0.1:4040", tracer: openTelemetry() });
  await new Producer(client, "orders").send({ key: null, value: "paid", headers: { source: "web" } });
  return client.service(AdminService).listTopics({});
}
