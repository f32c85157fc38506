import { setTimeout } from "node:timers/promises";

/** Stands in for a language model: it yields a fixed answer, word by word. */
export async function* generateAnswer(question: string): AsyncGenerator<string> {
  const answer =
    `You asked: “${question}” I know only one answer, so reload the page while I write it.\n\n` +
    "Each word is a record under the key of your chat. Your browser reads that key directly from the broker, " +
    "with a token that allows nothing else. After a reload, it gets the last records and then follows the new " +
    "ones. No word is lost, and no word appears twice.";
  for (const word of answer.split(/(?<= )/)) {
    await setTimeout(70);
    yield word;
  }
}
