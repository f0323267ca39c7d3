// Signs in through an identity provider. The tab keeps the login's state, so any control node can finish it.

import { SCOPES, asApiError, saveSession, signOut, write } from "./api.js";

/** @import { LoggedIn, LoginStarted } from "api" */
/** @typedef {{provider: string, state: string, code_verifier: string, hash: string}} PendingLogin */

const LOGIN_STORAGE_KEY = "longshore.login";
const SIGNED_OUT_STORAGE_KEY = "longshore.signedOut";

/** Ends the session, and makes the provider ask for the password at the next login. */
export function logOut() {
  localStorage.setItem(SIGNED_OUT_STORAGE_KEY, "true");
  signOut();
}

const redirectUri = () => location.origin + location.pathname;

/**
 * Sends the browser to the provider.
 * @param {string} provider
 */
export async function startLogin(provider) {
  /** @type {LoginStarted} */
  const { url, state, code_verifier } = await write("POST", "login/start", { provider, redirect_uri: redirectUri() });
  sessionStorage.setItem(LOGIN_STORAGE_KEY, JSON.stringify({ provider, state, code_verifier, hash: location.hash }));
  // The provider may still remember the person who has signed out, and a shop's computer is shared.
  location.assign(localStorage.getItem(SIGNED_OUT_STORAGE_KEY) ? `${url}&prompt=login` : url);
}

/**
 * Finishes a login if the browser has just returned from the provider, and removes the code from the URL and the
 * history. Returns an error message, or "".
 */
export async function finishLogin() {
  const returned = new URLSearchParams(location.search);
  if (!returned.has("state")) return "";
  /** @type {PendingLogin | null} */
  const pending = JSON.parse(sessionStorage.getItem(LOGIN_STORAGE_KEY) ?? "null");
  sessionStorage.removeItem(LOGIN_STORAGE_KEY);
  history.replaceState(null, "", location.pathname + (pending?.hash || "#/"));
  if (pending?.state !== returned.get("state")) return "this login was not started in this tab; sign in again";
  const code = returned.get("code");
  if (!code) return `the identity provider refused: ${returned.get("error_description") ?? returned.get("error")}`;
  const authorization = { code, iss: returned.get("iss"), code_verifier: pending.code_verifier, redirect_uri: redirectUri() };
  try {
    /** @type {LoggedIn} */
    const { token, name, scope, where, expires } = await write("POST", "login", { provider: pending.provider, authorization });
    if (!SCOPES.includes(scope)) return `your login has the scope ${scope}, which cannot use the dashboard`;
    localStorage.removeItem(SIGNED_OUT_STORAGE_KEY);
    saveSession({ token, who: name, scope, where, expires });
    return "";
  } catch (error) {
    return asApiError(error).message;
  }
}
