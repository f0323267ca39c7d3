// A client for the public API, which authenticates with the session's token.

/** @import { Danger, Session } from "api" */
/** @typedef {Record<string, string | number | boolean | null | undefined>} Query */

export const SESSION_STORAGE_KEY = "longshore.session";
const READ_TIMEOUT_MS = 6000;
/** Longer than the server's own deadlines, so that its more precise error arrives first. */
const WRITE_TIMEOUT_MS = 45000;
/** A link is valid only on the node that created it, and a load balancer may pick another node first. */
const MAX_SIGN_IN_ATTEMPTS = 30;
/** These get no token, so that their refusal does not end the current session. */
const PUBLIC_PATHS = ["dashboard/sessions", "login", "login/start"];
/** The scopes that can use the dashboard, the lowest first. */
export const SCOPES = ["read", "operate", "admin"];

export class ApiError extends Error {
  /**
   * @param {string} message
   * @param {number} status 0 if no control node responded.
   * @param {string} outcome
   * @param {Danger[]} dangers Why the request was refused.
   */
  constructor(message, status, outcome = "unknown", dangers = []) {
    super(message);
    this.status = status;
    this.outcome = outcome;
    this.dangers = dangers;
  }

  /** Whether the same request may succeed later, as opposed to having been rejected. */
  get isOutage() {
    return this.status === 0 || this.status >= 500;
  }
}

/** @param {unknown} error */
export const asApiError = (error) =>
  error instanceof ApiError ? error : new ApiError("the control node does not respond", 0);

/** @returns {Session | null} */
export const currentSession = () => JSON.parse(localStorage.getItem(SESSION_STORAGE_KEY) ?? "null");

/** @param {Session} session */
export const saveSession = (session) => localStorage.setItem(SESSION_STORAGE_KEY, JSON.stringify(session));

/** @param {"operate" | "admin"} scope */
export const hasScope = (scope) => SCOPES.indexOf(currentSession()?.scope ?? "") >= SCOPES.indexOf(scope);

/** Whether the session is limited to some nodes, and so cannot access cluster-wide resources. */
export const isSiteLimited = () => Boolean(currentSession()?.where);

/** @param {string} [where] The view's selector. With it, or with a site's session, a view may lack some nodes. */
export const isFiltered = (where) => Boolean(where) || isSiteLimited();

/** @param {string} code */
export async function signIn(code) {
  for (let attempt = 1; ; attempt++) {
    try {
      return saveSession(await write("POST", "dashboard/sessions", { code }));
    } catch (error) {
      if (asApiError(error).status !== 503 || attempt === MAX_SIGN_IN_ATTEMPTS) throw error;
    }
  }
}

/**
 * Exchanges an API token for a session, through a link that is redeemed at once.
 * @param {string} token
 */
export async function signInWithToken(token) {
  const response = await send("dashboard/links", { method: "POST", body: {}, token, signal: AbortSignal.timeout(WRITE_TIMEOUT_MS) });
  await signIn((await response.json()).code);
}

export function signOut(reason = "") {
  localStorage.removeItem(SESSION_STORAGE_KEY);
  dispatchEvent(new CustomEvent("signedout", { detail: reason }));
}

/** The value of the header `X-Longshore-Consent`, while an action runs. Dialogs are modal, so only one does. */
let consent = "";

/**
 * Runs an action whose requests accept these dangers.
 * @template T
 * @param {Danger[]} dangers
 * @param {() => Promise<T>} action
 */
export function accepting(dangers, action) {
  consent = [...new Set(dangers.map((danger) => danger.consent))].join(", ");
  return action().finally(() => (consent = ""));
}

/** @param {Query} query */
export function queryString(query) {
  const entries = Object.entries(query).filter(([, value]) => value !== undefined && value !== null && value !== "");
  return entries.length ? `?${new URLSearchParams(entries.map(([name, value]) => [name, String(value)]))}` : "";
}

/**
 * @param {string} path Relative to `/v1/`.
 * @param {{method?: string, body?: unknown, token?: string, signal: AbortSignal}} options
 */
async function send(path, { method = "GET", body, token: givenToken, signal }) {
  const token = PUBLIC_PATHS.includes(path) ? undefined : (givenToken ?? currentSession()?.token);
  const headers = { "content-type": "application/json", ...(token && { authorization: `Bearer ${token}` }), ...(consent && { "x-longshore-consent": consent }) };
  const response = await fetch(`../v1/${path}`, { method, headers, body: JSON.stringify(body), signal, cache: "no-store" });
  if (response.ok) return response;
  // An error response without a problem document comes from a proxy.
  const problem = await response.json().catch(() => null);
  if (!problem?.detail) throw new ApiError(`a proxy responded with status ${response.status}`, 0);
  if (response.status === 401 && token && token === currentSession()?.token) signOut(problem.detail);
  throw new ApiError(problem.detail, response.status, problem.outcome, problem.dangers);
}

/**
 * Parses JSON. Integers beyond 2^53 become strings, because a number would round them.
 * @param {string} text
 */
function parseJson(text) {
  // A reviver makes parsing several times slower, and such integers have at least 16 digits.
  if (!/\d{16}/.test(text)) return JSON.parse(text);
  /** @type {(key: string, value: unknown, context?: {source?: string}) => unknown} */
  const reviver = (_, value, context) =>
    Number.isInteger(value) && !Number.isSafeInteger(value) ? (context?.source ?? value) : value;
  return JSON.parse(text, reviver);
}

/**
 * Reads use local consistency, so they also work without a quorum. The server then reports uncertain states as
 * `unknown`.
 * @param {string} path
 * @param {Query} query
 */
const read = (path, query) =>
  send(path + queryString({ consistency: "local", ...query }), { signal: AbortSignal.timeout(READ_TIMEOUT_MS) });

/**
 * @param {string} path
 * @param {Query} query
 */
export const get = async (path, query = {}) => parseJson(await (await read(path, query)).text());

/**
 * Reads from a route that waits for workers, which can take as long as a write.
 * @param {string} path
 * @param {Query} query
 */
export const getFromWorkers = async (path, query) =>
  (await send(path + queryString(query), { signal: AbortSignal.timeout(WRITE_TIMEOUT_MS) })).json();

/** Checks for a quorum through the public readiness probe, for a session that may not read the cluster's status. */
export async function probeQuorum() {
  const response = await fetch("../readyz?verbose", { signal: AbortSignal.timeout(READ_TIMEOUT_MS), cache: "no-store" });
  const mark = /^\[(.)\] leader:/m.exec(await response.text())?.[1];
  if (!mark) throw new ApiError(`a proxy responded with status ${response.status}`, 0);
  return mark === "+";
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
  return { items: parseJson(await response.text()), next: response.headers.get("x-longshore-next") };
}

/**
 * @param {string} path
 * @param {Query} query
 */
export async function getLines(path, query) {
  const text = await (await read(path, query)).text();
  return text.split("\n").filter((line) => line.trim()).map(parseJson);
}

/**
 * @param {string} method
 * @param {string} path
 * @param {unknown} [body]
 */
export const write = async (method, path, body) =>
  (await send(path, { method, body, signal: AbortSignal.timeout(WRITE_TIMEOUT_MS) })).json();

/**
 * Yields the JSON lines of a streaming response in batches. The first batch is empty, and signals that the stream is
 * open.
 * @param {string} path
 * @param {Parameters<typeof send>[1]} options
 * @returns {AsyncGenerator<any[]>}
 */
export async function* stream(path, options) {
  const reader = (await send(path, options)).body?.pipeThrough(new TextDecoderStream()).getReader();
  yield [];
  for (let partialLine = ""; reader; ) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (partialLine + value).split("\n");
    partialLine = lines.pop() ?? "";
    yield lines.filter((line) => line.trim()).map(parseJson);
  }
}
