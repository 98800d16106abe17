// The data of a view for which the agent sends no events.

import { explain, request, sleep } from "./api.js";

/** @import { ErrorReport } from "./messages.d.ts" */

/** @template T */
export class Poll {
  /** @type {T | undefined} */
  value;
  /** @type {ErrorReport | undefined} */
  error;
  /** The time of the last response, in milliseconds since 1970. */
  receivedAt = 0;

  /**
   * Requests a path until the signal aborts.
   * @param {string} path
   * @param {number} pauseMs With `Infinity`, there is only one request.
   * @param {AbortSignal} signal
   * @param {() => void} onChange
   * @returns {Promise<void>}
   */
  async follow(path, pauseMs, signal, onChange) {
    while (!signal.aborted) {
      try {
        const response = await request(path, signal);
        [this.value, this.error] = [await response.json(), undefined];
      } catch (error) {
        if (signal.aborted) return;
        [this.value, this.error] = [undefined, explain(error)];
      }
      this.receivedAt = Date.now();
      onChange();
      if (pauseMs === Infinity) return;
      await sleep(pauseMs);
    }
  }
}
