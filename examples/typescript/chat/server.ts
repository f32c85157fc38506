// The application's server only issues tokens. No message passes through it.
import { readFile } from "node:fs/promises";
import { createServer, type IncomingMessage, type Server, type ServerResponse } from "node:http";
import { AccessService, type Client } from "@malachilog/client";
import { type Session, topic } from "./protocol.js";

const users = ["ann", "ben"];
const files = new Map([
  ["GET /", { name: "index.html", type: "text/html" }],
  ["GET /page.js", { name: "page.js", type: "text/javascript" }],
  ["GET /style.css", { name: "style.css", type: "text/css" }],
]);

/** `broker` is the URL at which pages reach the cluster. */
export function createChatServer(client: Client, broker: string): Server {
  const access = client.service(AccessService);

  /** Returns a token that can read and write the user's rooms for 15 minutes, and do nothing else. */
  async function issueToken(user: string): Promise<string> {
    const keys = listRooms(user).map((value) => ({ form: { case: "text", value } }) as const);
    const rooms = { topics: [topic], keys };
    const { token } = await access.createToken({ subject: user, keys: { read: rooms, write: rooms } });
    return token;
  }

  async function serve(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const url = new URL(request.url ?? "", "http://localhost");
    const route = `${request.method ?? ""} ${url.pathname}`;
    const file = files.get(route);
    // This example trusts the URL. A real application takes the user from its signed-in session.
    const user = url.searchParams.get("user") ?? "ann";
    if (file) {
      response.setHeader("Content-Type", file.type).end(await readFile(new URL(file.name, import.meta.url)));
    } else if (!users.includes(user)) {
      response.writeHead(403).end();
    } else if (route === "POST /session") {
      response.end(JSON.stringify({ broker, user, rooms: listRooms(user) } satisfies Session));
    } else if (route === "POST /token") {
      response.end(await issueToken(user));
    } else {
      response.writeHead(404).end();
    }
  }

  return createServer((request, response) => {
    serve(request, response).catch((error: unknown) => {
      console.error(error);
      if (!response.headersSent) response.writeHead(500).end();
    });
  });
}

function listRooms(user: string): string[] {
  return ["lobby", `private/${user}`];
}
