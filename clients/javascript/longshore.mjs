// A client for Longshore: for a task through its app socket, and for any other program through a control node's API.
//
// Calls are retried while a node restarts or the cluster is unreachable, and a retried write takes effect only once.
// This file is the whole library, so an app can include it as it is.

import { randomInt } from "node:crypto";
import { readFileSync } from "node:fs";
import http from "node:http";
import https from "node:https";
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
 * @typedef {{token?: string, caFile?: string, socketPath?: string, timeoutMs?: number}} ClientOptions
 * @typedef {Iterable<Value> | AsyncIterable<Value>} Bodies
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
// Even a lock with a timeout of 0 needs its round trips.
const MIN_LOCK_MS = 3000;
const INSTANCE_POLL_MS = 200;
// A silent address is given up after this time, if there is another.
const FAILOVER_MS = 10_000;
// A control node sends a frame of a map every 5 s.
const MAP_SILENCE_MS = 20_000;
// Timers take no longer delay.
const MAX_TIMEOUT_MS = 2 ** 31 - 1;
// The server closes an idle connection after 30 s, and a NAT may forget it.
const KEEP_MS = 20_000;
const MAX_KEPT_MAPS = 32;
// A write's retries are recognized by a log index from shortly before it.
const INDEX_MS = 1000;

// A frame of a map has its length, its kind and a number. docs/reference/api.md describes them.
const FRAME_HEAD_BYTES = 9;
const [JOB, BEGIN, DATA, CREDIT, DONE, FAILED, WANT, CLOSING] = [1, 2, 3, 4, 5, 6, 7, 8];
const CHUNK_BYTES = 64 * 1024;
// No job starts while this many, or this much of their replies, wait for an earlier one.
const MAX_HELD_JOBS = 64 * 1024;
const MAX_HELD_BYTES = 32 * 1024 * 1024;

/** A failed call. If `outcome` is "unknown", a write or a request may have taken effect. */
export class LongshoreError extends Error {
  /** The worker on which a request has failed. @type {string | undefined} */
  node;
  /** The exit code of a request's process. @type {number | undefined} */
  exitCode;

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
  #server;

  /**
   * Without an address, it uses the task's app socket. Otherwise it uses the control nodes at one or more URLs.
   * @param {string | string[] | ClientOptions} [address] @param {ClientOptions} [options]
   */
  constructor(address = {}, options = {}) {
    const urls = typeof address === "string" || Array.isArray(address) ? [address].flat() : undefined;
    const { timeoutMs = 60_000, ...settings } = urls ? options : /** @type {ClientOptions} */ (address);
    this.#server = address instanceof Server ? address : new Server(urls, settings);
    this.timeoutMs = timeoutMs;
  }

  /** Returns a client with another timeout, which shares this one's connections. @param {number} timeoutMs */
  withTimeout(timeoutMs) {
    return Object.assign(new Client(/** @type {ClientOptions} */ (this.#server)), { timeoutMs });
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
      const attemptMs = Math.min(this.timeoutMs, Math.max(remaining(deadline), MIN_LOCK_MS));
      try {
        const attempt = this.withTimeout(attemptMs);
        if (!(await attempt.get(key))) return await Lock.acquire(this, key, ttlMs, attemptMs);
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
          const position = `${item.progress.topic_id}@${item.progress.position}`;
          yield { records: records.splice(0), gaps: gaps.splice(0), position };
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
        const { id, name, body, body_base64 = "", is_large } = parse(response);
        const request = { id, name, body: body === undefined ? Buffer.from(body_base64, "base64") : Buffer.from(body) };
        if (!is_large) {
          yield request;
          continue;
        }
        const large = await this.#attempt("GET", `/v1/requests/${id}/body`, { signal, timeoutMs: Infinity }).catch(
          (error) => this.reply(request, error.message, { failed: true }),
        );
        if (large) yield { ...request, body: large.body };
      }
    }
  }

  /**
   * Answers a request, unless its caller has stopped waiting. With `failed`, `body` is the error message.
   * @param {Request} request @param {Value} body @param {{failed?: boolean}} [options]
   */
  async reply(request, body, { failed } = {}) {
    // A long reply is sent at the pace at which the caller receives it.
    const options = { body, timeoutMs: Infinity };
    await this.call("POST", `/v1/requests/${request.id}/reply` + query({ failed }), options).catch((error) => {
      if (error.code !== "not_found") throw error;
    });
  }

  /**
   * Returns whether a request's caller has stopped waiting. With `wait`, it waits up to 30 s for that.
   * @param {Request} request @param {{wait?: boolean}} [options] @returns {Promise<boolean>}
   */
  async isCancelled(request, { wait } = {}) {
    return parse(await this.call("GET", `/v1/requests/${request.id}/cancellation` + query({ wait }))).cancelled;
  }

  /**
   * Sends the request `APP` or `APP/NAME` to a worker with a free slot, and returns the reply.
   * @param {string} name @param {Value} [body]
   * @param {{where?: string, node?: string, task?: string, key?: string, signal?: AbortSignal}} [options]
   * @returns {Promise<Uint8Array>}
   */
  async request(name, body = "", { where, node, task, key, signal } = {}) {
    const timeout = duration(this.timeoutMs);
    const mapQuery = query({ request: name, where, node, task, key, timeout, wait: timeout });
    return (await Array.fromAsync(this.#runMap(mapQuery, [body], 0, signal)))[0];
  }

  /**
   * Sends one request for each body, and yields the replies in that order. Each may run for `timeoutMs`. Throws in
   * place of the reply of a job that has failed `retries` + 1 times. That cancels the later jobs.
   * @param {string} name @param {Bodies} bodies
   * @param {{where?: string, retries?: number, timeoutMs?: number, signal?: AbortSignal}} [options]
   * @returns {AsyncGenerator<Uint8Array, void>}
   */
  map(name, bodies, { where, retries = 0, timeoutMs, signal } = {}) {
    return this.#runMap(query({ request: name, where, timeout: duration(timeoutMs) }), bodies, retries, signal);
  }

  /**
   * Starts `APP` or `APP/FLOW`, and returns the instance. Options are `instance`, `args`, `on`, `where` and more.
   * @param {string} flow @param {Json} [options]
   */
  async start(flow, options = {}) {
    const [app, name = "main"] = flow.split("/").map(encodeURIComponent);
    return this.#write("POST", `/v1/apps/${app}/flows/${name}`, JSON.stringify(options));
  }

  /**
   * Waits until all tasks of an instance are ready or have completed, and returns it. Throws if one has failed.
   * @param {string} instance @param {{until?: "ready" | "complete", timeoutMs?: number, signal?: AbortSignal}} [options]
   */
  async wait(instance, { until = "ready", timeoutMs = Infinity, signal } = {}) {
    const deadline = performance.now() + timeoutMs;
    for (;;) {
      const shown = parse(await this.call("GET", `/v1/instances/${encodeURIComponent(instance)}`, { signal }));
      if (!shown.convergence) throw new LongshoreError(403, "forbidden", "a site token cannot wait for a whole instance");
      const reasons = shown.convergence.reasons.map((/** @type {Json} */ it) => it.reason);
      const isRunning = shown.tasks.some((/** @type {Json} */ task) => task.state !== "complete");
      if (shown.wanted === "stopped" || ["failed", "change_failed", "rollout_failed"].some((it) => reasons.includes(it))) {
        const detail = `'${instance}' has failed or was stopped; see \`longshore flow show\``;
        throw new LongshoreError(500, "internal", detail, "done");
      }
      if (!reasons.length && !(until === "complete" && isRunning)) return shown;
      if (performance.now() >= deadline) throw new LongshoreError(504, "timeout", `'${instance}' is not ${until} yet`);
      await sleep(INSTANCE_POLL_MS, undefined, { signal });
    }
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
   * Calls any route. The request must be safe to repeat.
   * @param {string} method @param {string} path @param {CallOptions} [options] @returns {Promise<Response>}
   */
  async call(method, path, options = {}) {
    return this.#retry((timeoutMs) => this.#attempt(method, path, { ...options, timeoutMs }), options);
  }

  /** @template T @param {(timeoutMs: number) => Promise<T>} attempt @param {CallOptions} options */
  async #retry(attempt, options) {
    const deadline = performance.now() + (options.timeoutMs ?? this.timeoutMs);
    let mayHaveApplied = false;
    for (let backoff = 50; ; backoff = Math.min(2 * backoff, MAX_BACKOFF_MS)) {
      try {
        return await attempt(Math.min(remaining(deadline), this.#server.attemptMs));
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
    const since = await this.#recentIndex(deadline);
    const headers = { "X-Longshore-Request-Id": ulid(), "X-Longshore-Since": since, ...extraHeaders };
    const response = await this.call(method, path, { body, headers, timeoutMs: remaining(deadline) });
    this.#server.index = { value: indexOf(response), receivedAt: performance.now() };
    return parse(response);
  }

  /** @param {number} deadline */
  async #recentIndex(deadline) {
    const { index, isRemote } = this.#server;
    if (performance.now() < index.receivedAt + INDEX_MS) return index.value;
    for (;;) {
      const response = await this.call("GET", isRemote ? "/readyz" : "/v1/self", { timeoutMs: remaining(deadline) });
      // Only a connected worker has a recent one.
      if (isRemote || parse(response).connected) return indexOf(response);
      if (remaining(deadline) <= MAX_BACKOFF_MS) {
        throw new LongshoreError(503, "not_connected", "the worker is not connected to the cluster");
      }
      await sleep((Math.random() * MAX_BACKOFF_MS) / 2);
    }
  }

  /** @param {string} mapQuery @param {Bodies} bodies @param {number} retries @param {AbortSignal} [signal] */
  #runMap(mapQuery, bodies, retries, signal) {
    const server = this.#server;
    if (!server.isRemote) throw new TypeError("requests go to a control node; create a Client with an address and a token");
    const headers = { Connection: "upgrade", Upgrade: "longshore-map/1" };
    const open = async (/** @type {number} */ timeoutMs) => {
      const target = server.current;
      const response = await server.open("POST", `/v1/map${mapQuery}`, { headers, timeoutMs, signal });
      return new MapConnection(server, target, mapQuery, response.socket);
    };
    return new JobMap(async () => server.takeMap(mapQuery) ?? this.#retry(open, { signal }), retries).run(bodies, signal);
  }

  /**
   * Yields the complete lines of one response. Returns after a pause if the caller should reconnect.
   * @param {string} path @param {Record<string, string>} headers @param {AbortSignal} [signal]
   */
  async *#lines(path, headers, signal) {
    const response = await this.#server.open("GET", path, { headers, signal }).catch(ignoreRetryable);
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
    const response = await this.#server.open(method, path, options);
    const outcome = method === "GET" ? "not_done" : "unknown";
    const body = await buffer(response).catch((error) => Promise.reject(unavailable(error, outcome)));
    return { headers: response.headers, body };
  }
}

/** The addresses of an app socket or of control nodes, and the idle connections to them. */
class Server {
  /** A log index, and when it was received. */
  index = { value: "", receivedAt: -Infinity };
  /** @type {MapConnection[]} */
  #idleMaps = [];
  /** The index of the address in use. */
  current = 0;
  #targets;
  #headers;

  /** @param {string[] | undefined} urls @param {ClientOptions} options */
  constructor(urls, { token, caFile, socketPath = process.env.LONGSHORE_SOCKET }) {
    if (urls ? !urls.length : !socketPath) {
      throw new TypeError("LONGSHORE_SOCKET is not set; run this program as a task, or pass an address and a token");
    }
    const keep = { keepAlive: true, timeout: KEEP_MS };
    const plain = new http.Agent(keep);
    const tls = new https.Agent({ ...keep, ca: caFile && readFileSync(caFile) });
    /** @type {(text: string) => http.RequestOptions} */
    const toTarget = (text) => {
      const { protocol, hostname, port, pathname } = new URL(text);
      if (protocol === "unix:") return { socketPath: decodeURIComponent(pathname), path: "", agent: plain };
      if (!["http:", "https:"].includes(protocol)) throw new TypeError(`${text} must start with https://, http:// or unix://`);
      if (token && protocol === "http:" && !/^(localhost|127(\.\d+){3}|\[::1\])$/.test(hostname)) {
        throw new TypeError(`${text} would get the token unencrypted; use https://`);
      }
      const agent = protocol === "https:" ? tls : plain;
      return { protocol, host: hostname.replace(/^\[|\]$/g, ""), port, path: pathname.replace(/\/$/, ""), agent };
    };
    this.#targets = urls?.map(toTarget) ?? [{ socketPath, path: "", agent: plain }];
    this.#headers = token ? { Authorization: `Bearer ${token.trim()}` } : {};
    this.isRemote = urls !== undefined;
    this.attemptMs = this.#targets.length > 1 ? FAILOVER_MS : Infinity;
  }

  /**
   * Sends a request, and returns a successful response once its head has arrived.
   * @param {string} method @param {string} path @param {CallOptions} options
   */
  async open(method, path, { body = "", headers, timeoutMs = IDLE_TIMEOUT_MS, signal }) {
    const { current } = this;
    const target = this.#targets[current];
    const timeout = Math.min(timeoutMs, MAX_TIMEOUT_MS);
    const options = { ...target, method, path: target.path + path, headers: { ...this.#headers, ...headers }, signal, timeout };
    try {
      /** @type {http.IncomingMessage} */
      const response = await new Promise((resolve, reject) => {
        const request = (target.protocol === "https:" ? https : http).request(options, resolve);
        request.on("upgrade", (response, socket, head) => {
          socket.unshift(head);
          resolve(response);
        });
        request.on("timeout", () => request.destroy(new Error("timed out")));
        request.on("error", (/** @type {NodeJS.ErrnoException} */ error) => {
          const isHarmless = method === "GET" || headers?.Upgrade || ["connect", "getaddrinfo"].includes(error.syscall ?? "");
          const isUntrusted = /** @type {import("node:tls").TLSSocket | null} */ (request.socket)?.authorizationError;
          if (isUntrusted) reject(new LongshoreError(401, "unauthenticated", `${target.host}: ${error.message}`));
          else reject(signal?.aborted ? error : unavailable(error, isHarmless ? "not_done" : "unknown"));
        });
        request.end(body);
      });
      const status = response.statusCode ?? 0;
      if (status >= 400) throw toError(status, await buffer(response).catch(() => new Uint8Array()));
      return response;
    } catch (error) {
      if (error instanceof LongshoreError && RETRY_STATUSES.includes(error.status)) this.avoid(current);
      throw error;
    }
  }

  /** @param {number} target */
  avoid(target) {
    if (this.current !== target) return;
    this.current = (target + 1) % this.#targets.length;
    for (const connection of this.#idleMaps.splice(0)) connection.close();
  }

  /** @param {MapConnection} connection */
  keepMap(connection) {
    if (this.#idleMaps.push(connection) > MAX_KEPT_MAPS) this.#idleMaps.shift()?.close();
  }

  /** @param {string} mapQuery */
  takeMap(mapQuery) {
    const position = this.#idleMaps.findLastIndex((it) => it.mapQuery === mapQuery && it.isUsable());
    return position < 0 ? undefined : this.#idleMaps.splice(position, 1)[0];
  }
}

/** A connection that was upgraded to a map. */
class MapConnection {
  /** How many more jobs the control node takes. */
  wanted = 0;
  /** @type {JobMap | undefined} */
  #map;
  /** @type {NodeJS.Timeout | undefined} */
  #expiry;
  #server;
  #socket;

  /** @param {Server} server @param {number} target @param {string} mapQuery @param {import("node:net").Socket} socket */
  constructor(server, target, mapQuery, socket) {
    this.#server = server;
    this.mapQuery = mapQuery;
    this.#socket = socket;
    let [unparsed, reason] = [Buffer.alloc(0), new Error("the connection was closed")];
    let isSilent = false;
    const silence = setTimeout(() => {
      isSilent = true;
      // If the caller has blocked the event loop, data may be waiting.
      setImmediate(() => isSilent && socket.destroy(new Error("timed out")));
    }, MAP_SILENCE_MS).unref();
    socket.setNoDelay().setTimeout(0);
    socket.on("error", (error) => (reason = error));
    socket.on("end", () => socket.destroy());
    socket.on("close", () => {
      clearTimeout(silence);
      if (this.#map) server.avoid(target);
      this.#map?.onLoss(unavailable(reason, "unknown"));
    });
    socket.on("data", (/** @type {Buffer} */ data) => {
      isSilent = false;
      silence.refresh();
      unparsed = Buffer.concat([unparsed, data]);
      while (unparsed.length >= FRAME_HEAD_BYTES && unparsed.length >= 4 + unparsed.readUInt32BE()) {
        const [end, kind, number] = [4 + unparsed.readUInt32BE(), unparsed[4], unparsed.readUInt32BE(5)];
        if (kind === WANT) this.wanted += number;
        this.#map?.onFrame(kind, number, unparsed.subarray(FRAME_HEAD_BYTES, end));
        if (kind === CLOSING) this.close();
        unparsed = unparsed.subarray(end);
      }
    });
  }

  /** @param {JobMap} map */
  attach(map) {
    this.#map = map;
    clearTimeout(this.#expiry);
    this.#socket.ref();
  }

  /** Keeps the connection for another map, without keeping the process alive. */
  keep() {
    this.#map = undefined;
    this.#expiry = setTimeout(() => this.close(), KEEP_MS).unref();
    this.#socket.unref();
    this.#server.keepMap(this);
  }

  isUsable() {
    return !this.#socket.destroyed;
  }

  /** Cancels the jobs that still run. */
  close() {
    this.#map = undefined;
    this.#socket.destroy();
  }

  /** @param {number} kind @param {number} number @param {Uint8Array} payload */
  send(kind, number, payload) {
    const head = Buffer.allocUnsafe(FRAME_HEAD_BYTES);
    head.writeUInt32BE(5 + payload.length);
    head.writeUInt8(kind, 4);
    head.writeUInt32BE(number, 5);
    if (!this.#socket.writableCorked) {
      this.#socket.cork();
      setImmediate(() => this.#socket.uncork());
    }
    this.#socket.write(head);
    this.#socket.write(payload);
  }
}

/** The caller's end of a map. The control node schedules the jobs, and says how many it takes. */
class JobMap {
  /**
   * The jobs whose replies have not been yielded, in order. `sent` is how much of a running job's body was sent.
   * @type {Map<number, {body: Uint8Array, retries: number, sent?: number, reply: Uint8Array[], result?: Uint8Array | Error}>}
   */
  #jobs = new Map();
  /** @type {number[]} */
  #unsent = [];
  /** @type {MapConnection | undefined} */
  #connection;
  #first = 0;
  #heldBytes = 0;
  #hasBodies = true;
  #isPulling = false;
  #wake = () => {};
  #connect;
  #retries;

  /** @param {() => Promise<MapConnection>} connect @param {number} retries */
  constructor(connect, retries) {
    this.#connect = connect;
    this.#retries = retries;
  }

  /** @param {Bodies} bodies @param {AbortSignal} [signal] @returns {AsyncGenerator<Uint8Array, void>} */
  async *run(bodies, signal) {
    const source = (async function* () {
      yield* bodies;
    })();
    const wake = () => this.#wake();
    signal?.addEventListener("abort", wake);
    try {
      while (this.#hasBodies || this.#jobs.size) {
        signal?.throwIfAborted();
        const result = this.#jobs.get(this.#first)?.result;
        if (result) {
          this.#jobs.delete(this.#first);
          this.#first = (this.#first + 1) >>> 0;
          if (result instanceof Error) throw result;
          this.#heldBytes -= result.length;
          yield result;
        } else if (this.#connection) {
          const woken = new Promise((resolve) => (this.#wake = () => resolve(undefined)));
          void this.#sendJobs(source);
          await woken;
        } else {
          this.#connection = await this.#connect();
          this.#connection.attach(this);
        }
      }
    } finally {
      signal?.removeEventListener("abort", wake);
      if (this.#jobs.size || this.#isPulling) this.#connection?.close();
      else this.#connection?.keep();
      this.#connection = undefined;
      source.return().catch(() => {});
    }
  }

  /** @param {number} kind @param {number} number @param {Uint8Array} payload */
  onFrame(kind, number, payload) {
    const job = this.#jobs.get(number);
    if (kind === CLOSING) {
      this.#connection = undefined;
      const error = toError(0, payload);
      this.#addJob(error);
      for (const other of this.#jobs.values()) other.result ??= error;
    } else if (job && kind === DATA) {
      job.reply.push(payload);
    } else if (job && kind === DONE) {
      const result = Buffer.concat(job.reply);
      this.#heldBytes += result.length;
      this.#jobs.set(number, { body: result, retries: 0, reply: [], result });
    } else if (kind === FAILED) {
      this.#fail(number, toError(0, payload));
    } else if (kind === CREDIT && job?.sent !== undefined && job.sent < job.body.length + CHUNK_BYTES) {
      this.#connection?.send(DATA, number, job.body.subarray(job.sent, (job.sent += CHUNK_BYTES)));
    }
    this.#wake();
  }

  /** @param {LongshoreError} error */
  onLoss(error) {
    this.#connection = undefined;
    for (const [number, job] of this.#jobs) if (job.sent !== undefined) this.#fail(number, error);
    this.#wake();
  }

  /** @param {AsyncGenerator<Value>} source */
  async #sendJobs(source) {
    while (this.#connection?.wanted) {
      const number = this.#unsent.shift();
      const job = this.#jobs.get(number ?? -1);
      if (number !== undefined && job) {
        this.#connection.wanted -= 1;
        job.sent = CHUNK_BYTES;
        this.#connection.send(job.body.length > CHUNK_BYTES ? BEGIN : JOB, number, job.body.subarray(0, CHUNK_BYTES));
        continue;
      }
      const isFull = this.#jobs.size >= MAX_HELD_JOBS || this.#heldBytes >= MAX_HELD_BYTES;
      if (this.#isPulling || !this.#hasBodies || isFull) return;
      this.#isPulling = true;
      try {
        const { done, value } = await source.next();
        this.#hasBodies = !done;
        if (!done) this.#addJob(value instanceof Uint8Array ? value : Buffer.from(value));
      } catch (error) {
        this.#hasBodies = false;
        this.#addJob(error instanceof Error ? error : new Error(String(error)));
      }
      this.#isPulling = false;
      if (!this.#hasBodies) this.#wake();
    }
  }

  /** Appends a job, or an error that is thrown in its place. @param {Uint8Array | Error} body */
  #addJob(body) {
    const number = (this.#first + this.#jobs.size) >>> 0;
    if (body instanceof Error) {
      this.#jobs.set(number, { body: new Uint8Array(), retries: 0, reply: [], result: body });
    } else {
      this.#jobs.set(number, { body, retries: this.#retries, reply: [] });
      this.#unsent.push(number);
    }
  }

  /** @param {number} number @param {LongshoreError} error */
  #fail(number, error) {
    const job = this.#jobs.get(number);
    if (!job) return;
    Object.assign(job, { retries: job.retries - 1, sent: undefined, reply: [] });
    if (job.retries >= 0) this.#unsent.push(number);
    else job.result = error;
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

  /**
   * Makes one attempt to take a lock.
   * @param {Client} client @param {string} key @param {number} ttlMs @param {number} timeoutMs
   */
  static async acquire(client, key, ttlMs, timeoutMs) {
    const holder = process.env.LONGSHORE_TASK ?? "";
    const revision = await client.withTimeout(timeoutMs).put(key, holder, { revision: 0, ttlMs });
    const lock = new Lock(client, key, ttlMs, revision);
    await lock.#renew(performance.now() + timeoutMs);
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
    return this.#client.withTimeout(remaining(deadline));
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
    problem = { code: "internal", detail: `the response has status ${status}`, outcome: "unknown" };
  }
  const Kind = problem.code === "conflict" && problem.outcome === "not_done" ? Conflict : LongshoreError;
  const error = new Kind(status || problem.status, problem.code, problem.detail, problem.outcome, problem.reason ?? "");
  return Object.assign(error, { node: problem.node_name, exitCode: problem.exit_code });
}

/** @type {(error: Error, outcome: string) => LongshoreError} */
const unavailable = (error, outcome) => new LongshoreError(503, "unavailable", `no response: ${error.message}`, outcome);

/** @param {Response} response */
const indexOf = ({ headers }) => String(headers["x-longshore-index"]);

/** @param {number} [millis] */
const duration = (millis = Infinity) => (millis === Infinity ? undefined : `${Math.ceil(millis)}ms`);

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
