// Makes the calls of the suite with the JavaScript client. Each line of input is a call, and gets one line of output.

import { createInterface } from "node:readline";
import { Client, Conflict, Lock, LongshoreError } from "../../clients/javascript/longshore.mjs";

const [seconds, token, ...addresses] = process.argv.slice(2);
const settings = { timeoutMs: 1000 * Number(seconds), token };
// The client, and the streams and locks that calls have returned, which later calls name by their index.
/** @type {any[]} */
const objects = [token ? new Client(addresses, settings) : new Client(settings)];

/** Represents bytes as a string with one character for each. @type {(key: string, value: any) => unknown} */
function encode(_, value) {
  if (value?.type === "Buffer") return Buffer.from(value.data).toString("latin1");
  if (value?.staleSeconds === undefined) return value;
  return { ...value, staleSeconds: undefined, stale_seconds: value.staleSeconds };
}

/** @type {(key: string, value: any) => unknown} */
const decode = (_, value) => (value?.bytes ? Uint8Array.from(value.bytes) : (value?.request ?? value));

/** @type {(target: any, method: string, args: unknown[], options: any) => Promise<unknown>} */
async function perform(target, method, args, { ttl, timeout, request_id: requestId, ...options }) {
  if (method === "next") return (await target.next()).value;
  if (method === "collect") return Array.fromAsync(target);
  if (method === "is_cancelled") return target.isCancelled(...args, options);
  if (method === "start") return target.start(...args, options);
  if (method === "state") return { held: target.held, lost: target.lost.aborted, revision: target.revision };
  if (method === "leave_block") {
    await using lock = target;
    return lock.held;
  }
  const durations = { ttlMs: ttl && 1000 * ttl, timeoutMs: timeout && 1000 * timeout };
  const result = await target[method](...args, { ...options, ...durations, requestId });
  return result instanceof Lock || result?.[Symbol.asyncIterator] ? objects.push(result) - 1 : result;
}

for await (const line of createInterface({ input: process.stdin })) {
  const [index, method, args, options] = JSON.parse(line, decode);
  let reply;
  try {
    reply = { result: (await perform(objects[index], method, args, options)) ?? null };
  } catch (error) {
    if (!(error instanceof LongshoreError)) throw error;
    const { code, outcome, message: detail } = error;
    reply = { error: { code, outcome, conflict: error instanceof Conflict, detail } };
  }
  console.log(JSON.stringify(reply, encode));
}
