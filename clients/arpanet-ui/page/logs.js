// Follows the output of one container.

import { chunks, explain, request, sleep } from "./api.js";

/** @import { ErrorReport } from "./messages.d.ts" */
/** @typedef {{ number: number, isError: boolean, text: string }} Line */

const MAX_LINES = 1000;
const MAX_LINE_LENGTH = 4000;
const RETRY_PAUSE_MS = 2000;
/** A frame starts with its type (1 byte) and its length (4 bytes). */
const HEADER_BYTES = 5;
const [STDOUT, STDERR] = [1, 2];
/** The escape sequences of terminals, other control characters, and marks that change the direction of text. */
// eslint-disable-next-line no-control-regex
const CONTROLS = /\x1b\[[0-?]*[ -/]*[@-~]|[\x00-\x08\x0b-\x1f\x7f\u202a-\u202e\u2066-\u2069]/g;

export class Log {
  /** @type {Line[]} */
  lines = [];
  /** @type {"connecting" | "following" | "ended"} */
  status = "connecting";
  /** @type {ErrorReport | undefined} */
  error;
  /**
   * The line of each stream that has not ended yet.
   * @type {Map<number, Line>}
   */
  #openLines = new Map();
  #count = 0;

  /**
   * Reads the output until the signal aborts.
   * @param {string} container As `NODE/NAME`.
   * @param {boolean} isRunning Whether more output can follow an end of the stream.
   * @param {AbortSignal} signal
   * @param {() => void} onChange
   * @returns {Promise<void>}
   */
  async follow(container, isRunning, signal, onChange) {
    while (!signal.aborted) {
      try {
        await this.#read(await request(`/api/logs/${container}`, signal), onChange);
      } catch (error) {
        this.error = this.status === "following" ? { kind: "unavailable", message: "the connection was lost" } : explain(error);
      }
      this.status = "ended";
      onChange();
      if (!isRunning && !this.error) return;
      await sleep(RETRY_PAUSE_MS);
    }
  }

  /**
   * @param {Response} response
   * @param {() => void} onChange
   * @returns {Promise<void>}
   */
  async #read(response, onChange) {
    [this.lines, this.status, this.error] = [[], "following", undefined];
    this.#openLines.clear();
    onChange();
    const decoders = new Map([STDOUT, STDERR].map((stream) => [stream, new TextDecoder()]));
    let pending = new Uint8Array();
    for await (const chunk of chunks(response)) {
      const joined = new Uint8Array(pending.length + chunk.length);
      joined.set(pending);
      joined.set(chunk, pending.length);
      for (pending = joined; pending.length >= HEADER_BYTES;) {
        const end = HEADER_BYTES + new DataView(pending.buffer, pending.byteOffset).getUint32(1);
        if (pending.length < end) break;
        const text = decoders.get(pending[0])?.decode(pending.subarray(HEADER_BYTES, end), { stream: true });
        if (text) this.#append(pending[0], text);
        pending = pending.subarray(end);
      }
      this.lines = this.lines.slice(-MAX_LINES);
      onChange();
    }
  }

  /**
   * @param {number} stream
   * @param {string} text
   * @returns {void}
   */
  #append(stream, text) {
    for (const part of text.match(/[^\n]*\n|[^\n]+/g) ?? []) {
      const open = this.#openLines.get(stream);
      const line = open ?? { number: this.#count++, isError: stream === STDERR, text: "" };
      if (!open) this.lines.push(line);
      line.text += part.replace("\n", "");
      if (line.text.length > MAX_LINE_LENGTH) line.text = `${line.text.slice(0, MAX_LINE_LENGTH)}…`;
      if (part.endsWith("\n")) this.#openLines.delete(stream);
      else this.#openLines.set(stream, line);
    }
  }
}

/**
 * @param {{ text: string }} line
 * @returns {string}
 */
export function printable(line) {
  // A progress bar returns to the start of its line.
  return (
    line.text
      .replace(/[\r\n]+$/, "")
      .split("\r")
      .at(-1) ?? ""
  ).replace(CONTROLS, "");
}
