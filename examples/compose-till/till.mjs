// A till: `POST /ITEM` sells an item for the price in the key `prices/ITEM`, also while the site is offline.

import { createServer } from "node:http";
import { Client, LongshoreError } from "./longshore.mjs";

const client = new Client({ timeoutMs: 30_000 });

/** Returns the status and text of the response. @param {string} item @returns {Promise<[number, string]>} */
async function sell(item) {
  try {
    const entry = await client.get(`prices/${item}`, { cached: true });
    if (!entry) return [404, `${item} has no price`];
    const price = entry.value.toString();
    await client.buffer("sales", JSON.stringify({ item, price }));
    return [200, `sold ${item} for ${price}`];
  } catch (error) {
    if (!(error instanceof LongshoreError)) throw error;
    const verdict = error.outcome === "unknown" ? "the sale may have been recorded" : "nothing was sold";
    return [error.status, `${verdict}: ${error.message}`];
  }
}

const server = createServer(async (request, response) => {
  const item = request.url?.slice(1) ?? "";
  const [status, text] = request.method === "POST" ? await sell(item) : [405, "use POST /ITEM"];
  response.writeHead(status, { "Content-Type": "text/plain; charset=utf-8" }).end(`${text}\n`);
});
server.listen(80, () => console.log("the till is open"));
