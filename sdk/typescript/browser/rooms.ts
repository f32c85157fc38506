// Runs in the browser. It draws the result of useFeed in React's strict mode, which runs each effect twice.
import { createElement, StrictMode } from "react";
import { createRoot, type Root } from "react-dom/client";
import { Client, text } from "../src/index.js";
import { useFeed } from "../src/react.js";

interface Rooms {
  server: string;
  topic: string;
  keys: string[];
}

let mounted: { root: Root; client: Client } | undefined;

function List({ client, topic, keys }: Rooms & { client: Client }) {
  const { records, status, older } = useFeed(client, topic, { keys, last: 2 });
  const items = records.map(({ id, value }) => createElement("li", { key: id }, text(value)));
  const button = createElement("button", { onClick: () => void older(2, keys[0]) }, status);
  return createElement("ol", {}, button, items);
}

export function drawRooms(rooms: Rooms): void {
  mounted ??= {
    root: createRoot(document.body),
    client: new Client({ servers: [rooms.server], credential: getToken }),
  };
  mounted.root.render(createElement(StrictMode, {}, createElement(List, { ...rooms, client: mounted.client })));
}

/** Returns the error of a lookup beside six feeds. */
export async function crowdOut({ server, topic, keys }: Rooms): Promise<string> {
  const client = new Client({ servers: [server], credential: getToken, requestTimeoutMs: 3000, retryTimeoutMs: 1 });
  for (let i = 0; i < 6; i++) await client.feed(topic, { keys, last: 1 }).pages().next();
  return client.get(topic, keys[0] ?? "").then(() => "no error", String);
}
