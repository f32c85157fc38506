// The page keeps no state of its own. It draws the records of its chat, before and after a reload.
import { Client, text } from "@malachilog/client";
import { type ChatEvent, type Session, topic } from "./protocol.js";

const chat = document.querySelector("ol") as HTMLOListElement;
const form = document.querySelector("form") as HTMLFormElement;
const input = document.querySelector("input") as HTMLInputElement;
const status = document.querySelector("output") as HTMLOutputElement;
/** The answers that are being written, by turn. */
const answers = new Map<string, HTMLElement>();

async function followChat(): Promise<void> {
  const { broker, key } = JSON.parse(await post("/session")) as Session;
  input.disabled = false;
  input.focus();
  const client = new Client({ servers: [broker], credential: () => post("/token") });
  const feed = client.feed(topic, {
    key,
    last: 1000,
    onStatus: showStatus,
    onGap: () => addMessage("notice", "Some messages are no longer stored."),
  });
  for await (const page of feed.pages()) {
    for (const record of page.records) draw(JSON.parse(text(record.value)) as ChatEvent);
    if (page.records.length > 0) chat.scrollTop = chat.scrollHeight;
  }
}

/** It leaves out an answer whose question is older than the feed's first record. */
function draw(event: ChatEvent): void {
  switch (event.kind) {
    case "question":
      addMessage("question", event.text);
      answers.set(event.turn, addMessage("answer writing", ""));
      break;
    case "answer":
      answers.get(event.turn)?.append(event.text);
      break;
    case "end":
      answers.get(event.turn)?.classList.remove("writing");
      answers.delete(event.turn);
  }
}

function addMessage(className: string, textContent: string): HTMLElement {
  return chat.appendChild(Object.assign(document.createElement("li"), { className, textContent }));
}

function showStatus(name: string): void {
  status.value = name;
  status.className = name;
}

async function post(path: string, body = ""): Promise<string> {
  const response = await fetch(path, { method: "POST", body });
  if (!response.ok) throw new Error(`${path} returned status ${response.status}`);
  return response.text();
}

form.addEventListener("submit", (event) => {
  event.preventDefault();
  post("/ask", input.value).then(
    () => form.reset(),
    (error: unknown) => addMessage("notice", `Sending the question failed. ${String(error)}`),
  );
});

followChat().catch((error: unknown) => {
  showStatus("disconnected");
  addMessage("notice", String(error));
});
