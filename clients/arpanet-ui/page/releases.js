// The releases of a project. The agent sends no events for them.

import { explain, request, sleep } from "./api.js";
import { path } from "./routes.js";

/** @import { ErrorReport, Release } from "./messages.d.ts" */

const POLL_INTERVAL_MS = 2000;

export class Releases {
  /** @type {Release[] | undefined} */
  list;
  /** @type {ErrorReport | undefined} */
  error;

  /**
   * @param {string} project
   * @param {AbortSignal} signal
   * @param {() => void} onChange
   * @returns {Promise<void>}
   */
  async follow(project, signal, onChange) {
    while (!signal.aborted) {
      try {
        const response = await request(path("api", "releases", project), signal);
        [this.list, this.error] = [await response.json(), undefined];
      } catch (error) {
        [this.list, this.error] = [undefined, explain(error)];
      }
      onChange();
      await sleep(POLL_INTERVAL_MS);
    }
  }
}
