// The page reads and writes the brokers directly, with one token and one stream for all its rooms.
import { Client, type ConsumerRecord, type Feed, Producer, subjectOf, text } from "@malachilog/client";
import { type Session, topic } from "./protocol.js";

const pageSize = 100;
const main = document.querySelector("main") as HTMLElement;
const template = document.querySelector("template") as HTMLTemplateElement;
const status = document.querySelector("output") as HTMLOutputElement;

async function run(): Promise<void> {
  const { broker, user, rooms } = JSON.parse(await post("/session")) as Session;
  document.querySelector(`nav a[href$="${user}"]`)?.setAttribute("aria-current", "page");
  const client = new Client({ servers: [broker], credential: () => post("/token") });
  const producer = new Producer(client, topic);
  const lists = new Map(rooms.map((room) => [room, addRoom(room, producer)]));
  const feed = client.feed(topic, { keys: rooms, last: pageSize, onStatus: showStatus });
  let isFirst = true;
  for await (const { records } of feed.pages()) {
    for (const record of records) {
      const list = lists.get(text(record.key ?? new Uint8Array()));
      list?.append(draw(record, user));
      list?.scrollTo(0, list.scrollHeight);
    }
    if (isFirst) for (const [room, list] of lists) loadHistory(feed, room, list, user).catch(showError);
    isFirst = false;
  }
}

/** The newest messages are already shown, and new ones keep arriving while the older ones load. */
async function loadHistory(feed: Feed, room: string, list: HTMLElement, user: string): Promise<void> {
  for (let count = pageSize; count === pageSize;) {
    const records = await feed.older(pageSize, room);
    const below = list.scrollHeight - list.scrollTop;
    list.prepend(...records.map((record) => draw(record, user)));
    list.scrollTop = list.scrollHeight - below;
    count = records.length;
  }
}

/** Returns the list of the room's messages. */
function addRoom(room: string, producer: Producer): HTMLElement {
  const section = main.appendChild(template.content.children[0]?.cloneNode(true) as HTMLElement);
  const input = section.querySelector("input") as HTMLInputElement;
  section.setAttribute("aria-label", room);
  section.querySelector("h2")?.append(room);
  section.addEventListener("submit", (event) => {
    event.preventDefault();
    const value = input.value;
    input.value = "";
    producer.send({ key: room, value }).catch((error: unknown) => {
      input.value ||= value;
      showError(error);
    });
  });
  return section.querySelector("ol") as HTMLElement;
}

/** The broker has stamped the author, so no page can write in another user's name. */
function draw(record: ConsumerRecord, user: string): HTMLElement {
  const author = subjectOf(record) ?? "server";
  const item = Object.assign(document.createElement("li"), { className: author === user ? "own" : "" });
  item.append(Object.assign(document.createElement("cite"), { textContent: author }), text(record.value));
  return item;
}

function showStatus(name: string): void {
  status.value = status.className = name;
}

function showError(error: unknown): void {
  status.value = String(error);
  status.className = "failed";
}

async function post(path: string): Promise<string> {
  const response = await fetch(path + location.search, { method: "POST" });
  if (!response.ok) throw new Error(`${path} returned status ${response.status}`);
  return response.text();
}

run().catch(showError);
