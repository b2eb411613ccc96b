// Calls the tasks of chat.py, which says how to run this program.
import { Client } from "./client.js";

declare const process: { argv: string[]; env: Record<string, string | undefined> };

const [nodes, text] = process.argv.slice(2);
const client = new Client(nodes.split(","), process.env.QUORATE_KEY);

const job = await client.submit("answer", { customer: "c42", text });

async function printPieces(): Promise<void> {
  for await (const { kind, data } of client.events(job)) {
    if (kind === "piece") console.log(data.value);
    if (kind === "restart") console.log("(the answer starts again)");
    if (kind === "gap") console.log("(words may be missing)");
  }
}

const [usage] = await Promise.all([client.result(job), printPieces()]);
const cents = await client.result(await client.submit("price", { usage }));
console.log(`${usage.words} words cost ${cents} cents`);
