// Calls to the public API, with the session's token.

/** @import { Session } from "api" */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Query */

export const STORED = "longshore.session";
const READ_TIMEOUT = 6000;
/** Above the server's own deadlines, so that its more exact answer comes first. */
const WRITE_TIMEOUT = 45000;
/** Only the node that made a link knows it, and a balancer may pick another one first. */
const SIGN_IN_ATTEMPTS = 8;
const SCOPES = ["read", "operate", "admin"];

export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status 0 if no control node answered.
   * @param {string} outcome
   */
  constructor(message, status, outcome = "unknown") {
    super(message);
    this.status = status;
    this.outcome = outcome;
  }
}

/** @param {unknown} error */
export const asApiError = (error) =>
  error instanceof ApiError ? error : new ApiError("the control node does not answer", 0);

/** @returns {Session | null} */
export const session = () => JSON.parse(localStorage.getItem(STORED) ?? "null");

/** @param {"operate" | "admin"} scope */
export const may = (scope) => SCOPES.indexOf(session()?.scope ?? "") >= SCOPES.indexOf(scope);

/** Whether the session reaches only some nodes, and nothing that belongs to the whole cluster. */
export const isLimited = () => Boolean(session()?.where);

/** @param {string} code */
export async function signIn(code) {
  for (let attempt = 1; ; attempt++) {
    try {
      return localStorage.setItem(STORED, JSON.stringify(await write("POST", "dashboard/sessions", { code })));
    } catch (error) {
      if (asApiError(error).status !== 503 || attempt === SIGN_IN_ATTEMPTS) throw error;
    }
  }
}

export function signOut(reason = "") {
  localStorage.removeItem(STORED);
  dispatchEvent(new CustomEvent("signedout", { detail: reason }));
}

/** @param {Query} query */
export function queryString(query) {
  const set = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== "");
  return set.length ? `?${new URLSearchParams(set.map(([name, value]) => [name, String(value)]))}` : "";
}

/**
 * @param {string} path Below `/v1/`.
 * @param {{method?: string, body?: unknown, signal: AbortSignal}} options
 */
async function send(path, { method = "GET", body, signal }) {
  const token = path === "dashboard/sessions" ? undefined : session()?.token;
  const headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }) };
  const response = await fetch(`../v1/${path}`, { method, headers, body: JSON.stringify(body), signal, cache: "no-store" });
  if (response.ok) return response;
  // Without a problem document, it was a proxy that answered.
  const problem = await response.json().catch(() => null);
  if (!problem?.detail) throw new ApiError(`a proxy answered with status ${response.status}`, 0);
  if (response.status === 401 && token && token === session()?.token) signOut(problem.detail);
  throw new ApiError(problem.detail, response.status, problem.outcome);
}

/**
 * Keeps integers beyond 2^53 as their digits, which a number would round.
 * @param {string} text
 */
function parse(text) {
  /** @type {(key: string, value: unknown, context?: {source?: string}) => unknown} */
  const exact = (_, value, context) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) ? (context?.source ?? value) : value;
  return JSON.parse(text, exact);
}

/**
 * Reads are local, so they also work without a quorum. The server then reports `unknown` for what it cannot know.
 * @param {string} path
 * @param {Query} query
 */
const read = (path, query) =>
  send(path + queryString({ consistency: "local", ...query }), { signal: AbortSignal.timeout(READ_TIMEOUT) });

/**
 * @param {string} path
 * @param {Query} query
 */
export const get = async (path, query = {}) => parse(await (await read(path, query)).text());

/** Asks the public probe, for a session that may not read the cluster's status. */
export async function probeQuorum() {
  const response = await fetch("../readyz?verbose", { signal: AbortSignal.timeout(READ_TIMEOUT), cache: "no-store" });
  const verdict = /^\[(.)\] leader:/m.exec(await response.text())?.[1];
  if (!verdict) throw new ApiError(`a proxy answered with status ${response.status}`, 0);
  return verdict === "+";
}

/**
 * @template T
 * @typedef {{items: T[], next: string | null}} Page
 */

/**
 * @param {string} path
 * @param {Query} query
 * @returns {Promise<Page<any>>}
 */
export async function getPage(path, query) {
  const response = await read(path, query);
  return { items: parse(await response.text()), next: response.headers.get("x-longshore-next") };
}

/**
 * @param {string} path
 * @param {Query} query
 */
export async function getLines(path, query) {
  const text = await (await read(path, query)).text();
  return text.split("\n").filter((line) => line.trim()).map(parse);
}

/**
 * @param {string} method
 * @param {string} path
 * @param {unknown} [body]
 */
export const write = async (method, path, body) =>
  (await send(path, { method, body, signal: AbortSignal.timeout(WRITE_TIMEOUT) })).json();

/**
 * Yields the lines of a stream in batches, as they arrive. The first batch is empty: the stream is open.
 * @param {string} path
 * @param {Parameters<typeof send>[1]} options
 * @returns {AsyncGenerator<any[]>}
 */
export async function* stream(path, options) {
  const reader = (await send(path, options)).body?.pipeThrough(new TextDecoderStream()).getReader();
  yield [];
  for (let rest = ""; reader; ) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop() ?? "";
    yield lines.filter((line) => line.trim()).map(parse);
  }
}
