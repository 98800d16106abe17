// Follows the feed of the server, and connects again when it fails.

import { ServerError, chunks, explain, request, sleep } from "./api.js";
import { State } from "./state.js";

/** @import { ErrorReport, Message } from "./messages.d.ts" */

/** The server sends a message at least every 6 s. */
const SILENCE_LIMIT_MS = 7000;
const RETRY_PAUSE_MS = 1000;

export class Connection {
  /**
   * The last complete state.
   * @type {State | undefined}
   */
  state;
  /** Whether the state is current. */
  isLive = false;
  /** The last time at which the state was current, in milliseconds since 1970. */
  currentAt = 0;
  /**
   * The failure of the last attempt, until the state is current again.
   * @type {ErrorReport | undefined}
   */
  error;
  #stop = new AbortController();
  #onChange;

  /** @param {() => void} onChange */
  constructor(onChange) {
    this.#onChange = onChange;
  }

  /** @returns {void} */
  close() {
    this.#stop.abort();
    this.isLive = false;
    this.#onChange();
  }

  /**
   * Replaces the running connection, and retries until `close`.
   * @returns {Promise<void>}
   */
  async open() {
    this.close();
    const { signal } = (this.#stop = new AbortController());
    while (!signal.aborted) {
      const failure = await this.#follow(signal).catch((/** @type {unknown} */ error) => error);
      if (signal.aborted) return;
      this.isLive = false;
      this.error = explain(failure);
      if (this.error.kind === "unauthenticated") this.state = undefined;
      this.#onChange();
      await sleep(RETRY_PAUSE_MS);
    }
  }

  /**
   * @param {AbortSignal} stop
   * @returns {Promise<void>}
   */
  async #follow(stop) {
    const attempt = new AbortController();
    const abort = () => attempt.abort();
    stop.addEventListener("abort", abort, { signal: attempt.signal });
    let watchdog = setTimeout(abort, SILENCE_LIMIT_MS);
    const decoder = new TextDecoder();
    let [state, partialLine] = [new State(), ""];
    try {
      for await (const chunk of chunks(await request("/api/feed", attempt.signal))) {
        clearTimeout(watchdog);
        watchdog = setTimeout(abort, SILENCE_LIMIT_MS);
        const lines = (partialLine + decoder.decode(chunk, { stream: true })).split("\n");
        partialLine = lines.pop() ?? "";
        for (const line of lines) {
          /** @type {Message} */
          const message = JSON.parse(line);
          if (message.type === "lost") throw new ServerError(message.error);
          if (message.type === "resync") state = Object.assign(new State(), { details: state.details, links: state.links });
          state.apply(message);
        }
        this.#publish(state);
      }
    } finally {
      clearTimeout(watchdog);
      abort();
    }
  }

  /**
   * @param {State} state
   * @returns {void}
   */
  #publish(state) {
    this.isLive = state.isSynced && state.details !== undefined;
    if (this.isLive) [this.state, this.currentAt, this.error] = [state, Date.now(), undefined];
    this.#onChange();
  }
}
