// What the server and the page agree on.

export const topic = "chats";

/** The value of a record. Its key names the chat, and `turn` joins a question with its answer. */
export interface ChatEvent {
  turn: string;
  kind: "question" | "answer" | "end";
  text: string;
}

/** The response to `POST /session`. */
export interface Session {
  broker: string;
  key: string;
}
