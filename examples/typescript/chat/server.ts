// The application's server issues tokens and writes records. It holds no connection to a page.
import { createHash, randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { createServer, type IncomingMessage, type Server, type ServerResponse } from "node:http";
import { text } from "node:stream/consumers";
import { AccessService, type Client, Producer } from "@malachilog/client";
import { generateAnswer } from "./model.js";
import { type ChatEvent, type Session, topic } from "./protocol.js";

const maxQuestionBytes = 2000;
const files = new Map([
  ["GET /", { name: "index.html", type: "text/html" }],
  ["GET /page.js", { name: "page.js", type: "text/javascript" }],
  ["GET /style.css", { name: "style.css", type: "text/css" }],
]);

/** `broker` is the URL at which pages reach the cluster. */
export function createChatServer(client: Client, broker: string): Server {
  const producer = new Producer(client, topic);

  /** Returns a token that can read one chat for 15 minutes, and do nothing else. */
  async function issueToken(key: string): Promise<string> {
    const { token } = await client.service(AccessService).createToken({
      subject: key,
      readKeys: { topics: [topic], keys: { case: "key", value: { form: { case: "text", value: key } } } },
    });
    return token;
  }

  async function write(key: string, event: ChatEvent): Promise<void> {
    await producer.send({ key, value: JSON.stringify(event) });
  }

  async function answer(key: string, turn: string, question: string): Promise<void> {
    for await (const words of generateAnswer(question)) await write(key, { turn, kind: "answer", text: words });
    await write(key, { turn, kind: "end", text: "" });
  }

  async function serve(request: IncomingMessage, response: ServerResponse): Promise<void> {
    const route = `${request.method ?? ""} ${request.url ?? ""}`;
    const file = files.get(route);
    if (file) {
      response.setHeader("Content-Type", file.type).end(await readFile(new URL(file.name, import.meta.url)));
    } else if (route === "POST /session") {
      response.end(JSON.stringify({ broker, key: identify(request, response) } satisfies Session));
    } else if (route === "POST /token") {
      response.end(await issueToken(identify(request, response)));
    } else if (route !== "POST /ask") {
      response.writeHead(404).end();
    } else if (Number(request.headers["content-length"] ?? Infinity) > maxQuestionBytes) {
      response.writeHead(413).end();
    } else {
      const key = identify(request, response);
      const turn = randomUUID();
      const question = await text(request);
      await write(key, { turn, kind: "question", text: question });
      response.writeHead(202).end();
      await answer(key, turn, question); // continues even if the page is closed
    }
  }

  return createServer((request, response) => {
    serve(request, response).catch((error: unknown) => {
      console.error(error);
      if (!response.headersSent) response.writeHead(500).end();
    });
  });
}

/** Returns the key of the visitor's chat. A real application takes it from the signed-in user. */
function identify(request: IncomingMessage, response: ServerResponse): string {
  const secret = /\bchat=([\w-]+)/.exec(request.headers.cookie ?? "")?.[1] ?? randomUUID();
  response.setHeader("Set-Cookie", `chat=${secret}; HttpOnly; SameSite=Strict`);
  return `chat/${createHash("sha256").update(secret).digest("hex").slice(0, 16)}`;
}
