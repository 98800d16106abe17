// Requests to the server, with the token.

/** @import { ErrorReport } from "./messages.d.ts" */

const TOKEN_KEY = "arpanet2-token";

/** The token of this tab, for browsers that forbid storage. */
let ownToken = "";

/** A failure that the server has explained. */
export class ServerError extends Error {
  /** @param {ErrorReport} report */
  constructor(report) {
    super(report.message);
    this.report = report;
  }
}

/**
 * Moves a token from the address to the storage of this origin, where further tabs find it.
 * @returns {boolean} Whether the address had a token.
 */
export function takeToken() {
  const token = /^#token=(\w+)/.exec(location.hash)?.[1];
  if (!token) return false;
  history.replaceState(null, "", location.pathname + location.search);
  try {
    localStorage.setItem(TOKEN_KEY, token);
  } catch {
    ownToken = token;
  }
  return true;
}

/** @returns {string} */
function readToken() {
  try {
    return ownToken || (localStorage.getItem(TOKEN_KEY) ?? "");
  } catch {
    return "";
  }
}

/**
 * @param {string} path
 * @param {AbortSignal} signal
 * @returns {Promise<Response>} A successful response.
 */
export async function request(path, signal) {
  const response = await fetch(path, { signal, headers: { authorization: `Bearer ${readToken()}` } });
  if (response.ok) return response;
  const other = { kind: "internal", message: `the server has returned the status ${response.status}` };
  throw new ServerError(await response.json().catch(() => other));
}

/**
 * Reads a response as it arrives.
 * @param {Response} response
 * @returns {AsyncGenerator<Uint8Array>}
 */
export async function* chunks(response) {
  const reader = response.body?.getReader();
  for (let chunk = await reader?.read(); chunk?.value; chunk = await reader?.read()) yield chunk.value;
}

/**
 * @param {unknown} error
 * @returns {ErrorReport}
 */
export function explain(error) {
  if (error instanceof ServerError) return error.report;
  return { kind: "unavailable", message: "arpanet2 ui does not respond", hint: "check that it still runs, and its ssh tunnel too" };
}

/**
 * @param {number} milliseconds
 * @returns {Promise<void>}
 */
export function sleep(milliseconds) {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}
