// What the server and the page agree on.

/** A record of this topic is a message. Its key names the room, and its value is the text. */
export const topic = "chats";

/** The response to `POST /session`. */
export interface Session {
  broker: string;
  user: string;
  rooms: string[];
}
