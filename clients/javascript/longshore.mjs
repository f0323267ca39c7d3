// A client for the app socket, through which a Longshore task uses keys, locks, topics and requests.
//
// Calls are retried while the worker restarts or the cluster is unreachable, and a retried write takes effect only
// once. This file is the whole library, so an app can include it as it is.

import { randomInt } from "node:crypto";
import http from "node:http";
import { buffer } from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

/**
 * @typedef {Record<string, any>} Json
 * @typedef {string | Uint8Array} Value
 * @typedef {{key: string, value: Uint8Array, revision: number, lease: number | null,
 *   staleSeconds: number | null}} Entry
 * @typedef {{kind: "start" | "put" | "delete" | "gap", revision: number, key: string, value: Uint8Array}} Change
 * @typedef {{partition: number, offset: number, key: string | null, value: Uint8Array, time: string,
 *   node: string | null}} TopicRecord
 * @typedef {{records: TopicRecord[], gaps: Json[], position: string}} Page
 * @typedef {{id: string, name: string, body: Uint8Array}} Request
 * @typedef {{headers: Record<string, string | string[] | undefined>, body: Uint8Array}} Response
 * @typedef {{body?: Value, headers?: Record<string, string>, timeoutMs?: number, signal?: AbortSignal}} CallOptions
 */

const RETRY_STATUSES = [408, 429, 500, 502, 503, 504];
// The store itself gives these answers, so they hold for all earlier attempts of a write too.
const FINAL_STATUSES = [400, 404, 409, 413];
const MAX_BACKOFF_MS = 1000;
// The worker answers a poll for requests within 30 s, and writes to most idle streams every 10 s.
const IDLE_TIMEOUT_MS = 60_000;
const LOCK_POLL_MS = 500;
// A holder trusts only this part of a lease, because its clock may run slower than the leader's.
const TRUSTED_TTL_FRACTION = 0.9;

/** A failed call. If `outcome` is "unknown", a write may have taken effect. */
export class LongshoreError extends Error {
  /** @param {number} status @param {string} code @param {string} detail */
  constructor(status, code, detail, outcome = "not_done", reason = "") {
    super(detail);
    this.name = new.target.name;
    this.status = status;
    this.code = code;
    this.outcome = outcome;
    this.reason = reason;
  }
}

/** A write was refused, because its condition did not hold. */
export class Conflict extends LongshoreError {}

/** Each call fails after `timeoutMs`, but a stream reconnects until its loop ends or its `signal` is aborted. */
export class Client {
  /** @param {{socketPath?: string, timeoutMs?: number}} [options] */
  constructor({ socketPath = process.env.LONGSHORE_SOCKET, timeoutMs = 60_000 } = {}) {
    if (!socketPath) throw new TypeError("LONGSHORE_SOCKET is not set; run this program as a task, or pass socketPath");
    this.socketPath = socketPath;
    this.timeoutMs = timeoutMs;
  }

  /** Describes the task and its worker. */
  async identity() {
    return parse(await this.call("GET", "/v1/self"));
  }

  async ready() {
    await this.call("POST", "/v1/ready");
  }

  /**
   * Reads a key. With `cached`, an offline worker answers with the last value that it saw.
   * @param {string} key @param {{cached?: boolean}} [options] @returns {Promise<Entry | null>}
   */
  async get(key, { cached } = {}) {
    try {
      const { headers, body } = await this.call("GET", keyPath(key) + query({ consistency: cached ? "cached" : null }));
      const [revision, lease, staleSeconds] = ["revision", "lease", "stale"]
        .map((name) => headers[`x-longshore-${name}`])
        .map((text) => (text ? Number(text) : null));
      return { key, value: body, revision: Number(revision), lease, staleSeconds };
    } catch (error) {
      if (error instanceof LongshoreError && error.reason === "key_not_found") return null;
      throw error;
    }
  }

  /**
   * Lists the keys with a prefix. A watch after the returned revision misses no later change.
   * @returns {Promise<{entries: Entry[], revision: number}>}
   */
  async entries(prefix = "") {
    let page = parse(await this.call("GET", "/v1/kv" + query({ prefix })));
    const { entries, revision } = page;
    while (page.more) {
      page = parse(await this.call("GET", "/v1/kv" + query({ prefix, after: entries.at(-1).key })));
      entries.push(...page.entries);
    }
    return { entries: entries.map(toEntry), revision };
  }

  /**
   * Writes a key that expires after `ttlMs`, and returns its new revision. Throws `Conflict` unless the key has
   * `revision`, where 0 means that it must be absent.
   * @param {string} key @param {Value} value @param {{revision?: number, ttlMs?: number}} [options]
   * @returns {Promise<number>}
   */
  async put(key, value, { revision, ttlMs } = {}) {
    const path = keyPath(key) + query({ lease: ttlMs === undefined ? null : `${Math.round(ttlMs)}ms` });
    return (await this.#write("PUT", path, value, condition(revision))).revision;
  }

  /**
   * Returns whether the key existed. Throws `Conflict` unless it has `revision`.
   * @param {string} key @param {{revision?: number}} [options] @returns {Promise<boolean>}
   */
  async delete(key, { revision } = {}) {
    return (await this.#write("DELETE", keyPath(key), "", condition(revision))).existed;
  }

  /**
   * Runs a transaction with `if`, `then` and `else`. `fence` is a partition with its fencing number.
   * @param {Json} transaction @param {{fence?: [number, number]}} [options]
   */
  async txn(transaction, { fence } = {}) {
    const headers = fence && { "X-Longshore-Partition": fence.join(":") };
    return this.#write("POST", "/v1/kv/txn", JSON.stringify(transaction), headers);
  }

  /**
   * Yields "start", and then each change once and in order. Without `after`, it starts with the iteration. Only "put"
   * and "delete" have a key. After "gap", list the keys again.
   * @param {string} [prefix] @param {{after?: number, signal?: AbortSignal}} [options]
   * @returns {AsyncGenerator<Change, void>}
   */
  async *watch(prefix = "", { after, signal } = {}) {
    let hasStarted = false;
    for await (const [kind, data] of this.events("/v1/kv/watch" + query({ prefix, since: after }), { signal })) {
      if (kind === "put" || kind === "delete" || kind === "gap" || (kind === "start" && !hasStarted)) {
        hasStarted = true;
        yield { kind, revision: data.revision, key: data.key ?? "", value: valueOf(data) };
      }
    }
  }

  /**
   * Waits for a lock, and throws `Conflict` if another holder still has it after `timeoutMs`.
   * @param {string} key @param {{ttlMs?: number, timeoutMs?: number}} [options] @returns {Promise<Lock>}
   */
  async lock(key, { ttlMs = 15_000, timeoutMs = Infinity } = {}) {
    const deadline = performance.now() + timeoutMs;
    for (;;) {
      try {
        if (!(await this.get(key))) return await Lock.acquire(this, key, ttlMs);
      } catch (error) {
        if (!(error instanceof Conflict)) throw error;
      }
      if (performance.now() >= deadline) throw new Conflict(409, "conflict", `the lock '${key}' has another holder`);
      await sleep(Math.random() * LOCK_POLL_MS);
    }
  }

  /**
   * Appends a record, and returns its `partition` and `offset`.
   * @param {string} topic @param {Value} value @param {{key?: string, partition?: number}} [options]
   */
  async append(topic, value, { key, partition } = {}) {
    return this.#write("POST", topicPath(topic, "records") + query({ key, partition }), value);
  }

  /**
   * Stores a record in the outbox, even offline. With a ULID of your own, you can repeat it after a crash.
   * @param {string} topic @param {Value} value @param {{key?: string, requestId?: string}} [options]
   */
  async buffer(topic, value, { key, requestId = ulid() } = {}) {
    const path = topicPath(topic, "records") + query({ key, buffer: true });
    await this.call("POST", path, { body: value, headers: { "X-Longshore-Request-Id": requestId } });
  }

  /**
   * Yields each record once, from `start` or the offsets of `group`. Pages are empty while the topic is idle.
   * @param {string} topic
   * @param {{partition?: number, start?: string, group?: string, follow?: boolean, signal?: AbortSignal}} [options]
   * @returns {AsyncGenerator<Page, void>}
   */
  async *read(topic, { partition, start, group, follow = true, signal } = {}) {
    /** @type {Json} */
    let origin = { from: start, group };
    for (;;) {
      const records = [];
      const gaps = [];
      const path = topicPath(topic, "records") + query({ partition, follow: true, progress: true, ...origin });
      for await (const line of this.#lines(path, {}, signal)) {
        const item = JSON.parse(line.trim() || "{}");
        if ("offset" in item) {
          const { partition, offset, key, time, node = null } = item;
          records.push({ partition, offset, key, value: valueOf(item), time, node });
        } else if (item.gap) {
          gaps.push(item.gap);
        } else if (item.progress) {
          origin = { from: item.progress.position, topic_id: item.progress.topic_id };
          yield { records: records.splice(0), gaps: gaps.splice(0), position: item.progress.position };
          if (item.progress.caught_up && !follow) return;
        }
      }
    }
  }

  /**
   * Sets the next offset that a consumer group reads.
   * @param {string} topic @param {string} group @param {number} partition @param {number} offset
   */
  async commit(topic, group, partition, offset) {
    await this.#write("PUT", topicPath(topic, "groups", group), JSON.stringify({ offsets: [{ partition, offset }] }));
  }

  /**
   * Yields the requests to the app. Answer each with `reply`.
   * @param {{signal?: AbortSignal}} [options] @returns {AsyncGenerator<Request, void>}
   */
  async *requests({ signal } = {}) {
    for (;;) {
      const response = await this.#attempt("GET", "/v1/requests", { signal }).catch(ignoreRetryable);
      if (!response) await sleep(Math.random() * MAX_BACKOFF_MS, undefined, { signal });
      if (response?.body.length) {
        const { id, name, body, body_base64 = "" } = parse(response);
        yield { id, name, body: body === undefined ? Buffer.from(body_base64, "base64") : Buffer.from(body) };
      }
    }
  }

  /**
   * Answers a request, unless its caller has stopped waiting. With `failed`, `body` is the error message.
   * @param {Request} request @param {Value} body @param {{failed?: boolean}} [options]
   */
  async reply(request, body, { failed } = {}) {
    await this.call("POST", `/v1/requests/${request.id}/reply` + query({ failed }), { body }).catch((error) => {
      if (error.code !== "not_found") throw error;
    });
  }

  /**
   * Yields the name and data of each server-sent event of a route, such as `/v1/partitions`.
   * @param {string} path @param {{signal?: AbortSignal}} [options] @returns {AsyncGenerator<[string, Json], void>}
   */
  async *events(path, { signal } = {}) {
    /** @type {Record<string, string>} */
    const headers = {};
    for (;;) {
      const fields = new Map();
      for await (const line of this.#lines(path, headers, signal)) {
        if (line.trim()) {
          const colon = line.indexOf(":");
          fields.set(line.slice(0, colon), line.slice(colon + 1).trim());
        } else if (fields.has("data")) {
          if (fields.has("id")) headers["Last-Event-ID"] = fields.get("id");
          yield [fields.get("event"), JSON.parse(fields.get("data"))];
          fields.clear();
        }
      }
    }
  }

  /**
   * Calls any route of the app socket. The request must be safe to repeat.
   * @param {string} method @param {string} path @param {CallOptions} [options] @returns {Promise<Response>}
   */
  async call(method, path, options = {}) {
    const deadline = performance.now() + (options.timeoutMs ?? this.timeoutMs);
    let mayHaveApplied = false;
    for (let backoff = 50; ; backoff = Math.min(2 * backoff, MAX_BACKOFF_MS)) {
      try {
        return await this.#attempt(method, path, { ...options, timeoutMs: remaining(deadline) });
      } catch (error) {
        if (!(error instanceof LongshoreError)) throw error;
        if (mayHaveApplied && !FINAL_STATUSES.includes(error.status)) error.outcome = "unknown";
        mayHaveApplied = error.outcome === "unknown";
        if (!RETRY_STATUSES.includes(error.status) || remaining(deadline) <= backoff) throw error;
      }
      await sleep((backoff * (1 + Math.random())) / 2, undefined, { signal: options.signal });
    }
  }

  /**
   * Sends a write with a request id, by which the cluster recognizes its retries.
   * @param {string} method @param {string} path @param {Value} body @param {Record<string, string>} [extraHeaders]
   */
  async #write(method, path, body, extraHeaders) {
    const deadline = performance.now() + this.timeoutMs;
    // The id needs a recent log index, which only a connected worker has.
    let self;
    while (!parse((self = await this.call("GET", "/v1/self", { timeoutMs: remaining(deadline) }))).connected) {
      if (remaining(deadline) <= MAX_BACKOFF_MS) {
        throw new LongshoreError(503, "not_connected", "the worker is not connected to the cluster");
      }
      await sleep((Math.random() * MAX_BACKOFF_MS) / 2);
    }
    const since = String(self.headers["x-longshore-index"]);
    const headers = { "X-Longshore-Request-Id": ulid(), "X-Longshore-Since": since, ...extraHeaders };
    return parse(await this.call(method, path, { body, headers, timeoutMs: remaining(deadline) }));
  }

  /**
   * Yields the complete lines of one response. Returns after a pause if the caller should reconnect.
   * @param {string} path @param {Record<string, string>} headers @param {AbortSignal} [signal]
   */
  async *#lines(path, headers, signal) {
    const response = await this.#open("GET", path, { headers, signal }).catch(ignoreRetryable);
    let partial = "";
    try {
      for await (const chunk of response?.setEncoding("utf8") ?? []) {
        const lines = (partial + chunk).split("\n");
        partial = lines.pop() ?? "";
        yield* lines;
      }
    } catch {
      // The connection broke, or the signal was aborted, in which case `sleep` throws.
    }
    await sleep(Math.random() * MAX_BACKOFF_MS, undefined, { signal });
  }

  /** @param {string} method @param {string} path @param {CallOptions} options @returns {Promise<Response>} */
  async #attempt(method, path, options) {
    const response = await this.#open(method, path, options);
    const body = await buffer(response).catch((error) => Promise.reject(this.#unavailable(method, error)));
    return { headers: response.headers, body };
  }

  /** @param {string} method @param {string} path @param {CallOptions} options */
  async #open(method, path, { body = "", headers, timeoutMs = IDLE_TIMEOUT_MS, signal }) {
    const options = { socketPath: this.socketPath, method, path, headers, signal, timeout: timeoutMs, agent: false };
    /** @type {http.IncomingMessage} */
    const response = await new Promise((resolve, reject) => {
      const request = http.request(options, resolve);
      request.on("timeout", () => request.destroy(new Error("timed out")));
      request.on("error", (error) => reject(signal?.aborted ? error : this.#unavailable(method, error)));
      request.end(body);
    });
    const status = response.statusCode ?? 0;
    if (status >= 400) throw toError(status, await buffer(response).catch(() => new Uint8Array()));
    return response;
  }

  /** @param {string} method @param {NodeJS.ErrnoException} error */
  #unavailable(method, error) {
    const outcome = method === "GET" || error.syscall === "connect" ? "not_done" : "unknown";
    return new LongshoreError(503, "unavailable", `no response from ${this.socketPath}: ${error.message}`, outcome);
  }
}

/** A lock from `Client.lock`, which renews itself until it is released. */
export class Lock {
  #client;
  #ttlMs;
  #renewedAt = 0;
  #lost = new AbortController();
  #released = new AbortController();

  /** @private @param {Client} client @param {string} key @param {number} ttlMs @param {number} revision */
  constructor(client, key, ttlMs, revision) {
    this.#client = client;
    this.#ttlMs = ttlMs;
    this.key = key;
    /** The fencing number: each holder has a higher one than all earlier holders. */
    this.revision = revision;
    /** A transaction with this among its `if` conditions succeeds only while the lock is held. */
    this.condition = { key, revision };
    /** Aborted once the lock is lost, which is before anybody else can get it by its expiry. @type {AbortSignal} */
    this.lost = this.#lost.signal;
  }

  /** Makes one attempt to take a lock. @param {Client} client @param {string} key @param {number} ttlMs */
  static async acquire(client, key, ttlMs) {
    const revision = await client.put(key, process.env.LONGSHORE_TASK ?? "", { revision: 0, ttlMs });
    const lock = new Lock(client, key, ttlMs, revision);
    await lock.#renew(performance.now() + client.timeoutMs);
    void lock.#keep().catch(() => lock.#lose());
    return lock;
  }

  get held() {
    return !this.lost.aborted && !this.#released.signal.aborted && performance.now() < this.#expiresAt();
  }

  /**
   * Writes a key, and returns its revision. Throws `Conflict` if the lock is no longer held.
   * @param {string} key @param {Value} value @returns {Promise<number>}
   */
  async put(key, value) {
    const put = { put: key, value: Buffer.from(value).toString("base64"), encoding: "base64" };
    const result = await this.#client.txn({ if: [this.condition], then: [put] });
    if (!result.succeeded) throw this.#lose();
    return result.revision;
  }

  /** Frees the lock. If the cluster is unreachable, the lock expires instead. */
  async release() {
    this.#released.abort();
    const client = this.#clientUntil(performance.now() + this.#ttlMs);
    await client.delete(this.key, { revision: this.revision }).catch(() => false);
  }

  /** Releases the lock at the end of a block that has declared it with `await using`. */
  async [Symbol.asyncDispose]() {
    await this.release();
  }

  #expiresAt() {
    return this.#renewedAt + this.#ttlMs * TRUSTED_TTL_FRACTION;
  }

  /** @param {number} deadline */
  #clientUntil(deadline) {
    return new Client({ socketPath: this.#client.socketPath, timeoutMs: remaining(deadline) });
  }

  #lose() {
    const error = new Conflict(409, "conflict", `the lock '${this.key}' is no longer held`);
    if (!this.#released.signal.aborted) this.#lost.abort(error);
    return error;
  }

  /** @param {number} deadline */
  async #readLease(deadline) {
    const entry = await this.#clientUntil(deadline).get(this.key);
    if (entry?.revision !== this.revision) throw this.#lose();
    return entry.lease;
  }

  /** @param {number} deadline */
  async #renew(deadline) {
    // Read the key each time, because its lease lives on if an operator deletes it.
    const lease = await this.#readLease(deadline);
    const sentAt = performance.now();
    try {
      await this.#clientUntil(deadline).call("POST", `/v1/leases/${lease}/keep`);
    } catch (error) {
      // A lease that has just expired is a conflict, and no failure.
      await this.#readLease(deadline);
      throw error;
    }
    this.#renewedAt = sentAt;
  }

  async #keep() {
    for (;;) {
      const options = { signal: this.#released.signal, ref: false };
      await sleep(remaining(this.#renewedAt + this.#ttlMs / 4), undefined, options);
      if (!this.held) throw this.#lose();
      await this.#renew(this.#expiresAt());
    }
  }
}

/** @param {number} status @param {Uint8Array} body */
function toError(status, body) {
  let problem;
  try {
    problem = parse({ body });
  } catch {
    problem = { code: "internal", detail: `status ${status} from the app socket`, outcome: "unknown" };
  }
  const Kind = problem.code === "conflict" && problem.outcome === "not_done" ? Conflict : LongshoreError;
  return new Kind(status, problem.code, problem.detail, problem.outcome, problem.reason ?? "");
}

/** @param {unknown} error @returns {undefined} */
function ignoreRetryable(error) {
  if (!(error instanceof LongshoreError && RETRY_STATUSES.includes(error.status))) throw error;
}

/** A timeout of 0 would mean none. @param {number} deadline */
const remaining = (deadline) => Math.max(Math.ceil(deadline - performance.now()), 1);

/** @param {{body: Uint8Array}} response @returns {Json} */
const parse = ({ body }) => JSON.parse(new TextDecoder().decode(body));

/** @param {Json} item */
const valueOf = (item) => Buffer.from(item.value ?? "", item.encoding === "base64" ? "base64" : "utf8");

/** @type {(item: Json) => Entry} */
const toEntry = ({ key, revision, lease, ...it }) => ({ key, value: valueOf(it), revision, lease, staleSeconds: null });

/** @param {string} key */
function keyPath(key) {
  // Escaping a letter keeps these two keys apart from the routes of the same names.
  if (key === "watch" || key === "txn") return `/v1/kv/%${key.charCodeAt(0).toString(16)}${key.slice(1)}`;
  return `/v1/kv/${encodeURIComponent(key)}`;
}

/** @param {string[]} segments */
const topicPath = (...segments) => `/v1/topics/${segments.map(encodeURIComponent).join("/")}`;

/** @param {Json} parameters */
function query(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined && value !== null);
  return given.length ? `?${new URLSearchParams(given)}` : "";
}

/** @param {number | undefined} revision @returns {Record<string, string>} */
function condition(revision) {
  if (revision === undefined) return {};
  return revision === 0 ? { "If-None-Match": "*" } : { "If-Match": String(revision) };
}

// The first of the 26 digits has only three bits.
const ulid = () => "0" + Array.from({ length: 25 }, () => "0123456789ABCDEFGHJKMNPQRSTVWXYZ"[randomInt(32)]).join("");
