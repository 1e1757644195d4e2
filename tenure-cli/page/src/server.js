// Requests to `tenure ui`, and the token that they carry.

import { byId } from "./dom.js";

const TIMEOUT_MS = 15_000;
/** Longer than the limit in `ui/changes.rs`. */
const CHANGE_TIMEOUT_MS = 23_000;

/**
 * Makes this tab try that token. All tabs share the stored one, so it's only replaced once the server has accepted this one.
 * @param {string} token
 */
export function offerToken(token) {
  sessionStorage.setItem("token", token);
}

/**
 * The server's answer. The message of an error is for the user, and its cause is the HTTP status.
 * @param {string} method
 * @param {string} path
 */
export async function ask(method, path) {
  const response = (await sendWithOfferedToken(method, path)) ?? (await send(method, path, localStorage.getItem("token")));
  byId("login").hidden = response.status !== 401;
  const text = (await response.text()).trim();
  if (!response.ok) throw new Error(text, { cause: response.status });
  return { text, isPending: response.status === 202 };
}

/**
 * Returns `null` if no token is on offer, or the server has refused it.
 * @param {string} method
 * @param {string} path
 */
async function sendWithOfferedToken(method, path) {
  const token = sessionStorage.getItem("token");
  if (token === null) return null;

  const response = await send(method, path, token);
  const isRefused = response.status === 401;
  // Any other error may come from a proxy, and says nothing about the token.
  const isDecided = response.ok || isRefused;
  if (isDecided && sessionStorage.getItem("token") === token) sessionStorage.removeItem("token");
  if (response.ok) localStorage.setItem("token", token);
  return isRefused ? null : response;
}

/** @param {string} method @param {string} path @param {string | null} token */
function send(method, path, token) {
  // A cookie would also be sent to the servers on this host's other ports.
  const headers = new Headers(token && /^[!-~]+$/.test(token) ? { Authorization: `Bearer ${token}` } : {});
  const signal = AbortSignal.timeout(method === "POST" ? CHANGE_TIMEOUT_MS : TIMEOUT_MS);
  return fetch(path, { method, headers, signal }).catch(() => {
    throw new Error("tenure ui is not responding. Check that it is still running.");
  });
}
