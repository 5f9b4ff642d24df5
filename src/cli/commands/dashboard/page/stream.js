// Reads a stream of JSON lines from the server, and reconnects when it breaks.

/** The server sends a line every second, or after its own timeout of 15 s for a log. */
const SILENCE_MILLIS = 20_000;
const RETRY_MILLIS = 1_000;

/**
 * @template T
 * @typedef {object} Handlers
 * @property {() => void} open Called at the start of each connection.
 * @property {(messages: T[]) => void} receive
 * @property {(status: number) => void} close Gets the HTTP status, or 0 if there was no response.
 */

/**
 * Follows `path` until `signal` aborts.
 * @template T
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {Handlers<T>} handlers
 */
export async function follow(path, signal, handlers) {
  while (!signal.aborted) {
    const connection = new AbortController();
    const abort = () => connection.abort();
    signal.addEventListener("abort", abort);
    let timer = setTimeout(abort, SILENCE_MILLIS);
    const response = await fetch(path, { signal: connection.signal }).catch(() => null);
    if (response?.ok && response.body && !signal.aborted) {
      handlers.open();
      for await (const lines of readLines(response.body)) {
        if (signal.aborted) break;
        clearTimeout(timer);
        timer = setTimeout(abort, SILENCE_MILLIS);
        if (lines.length > 0) handlers.receive(lines.map((line) => JSON.parse(line)));
      }
    }
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
    abort();
    if (!signal.aborted) handlers.close(response?.status ?? 0);
    await new Promise((resolve) => setTimeout(resolve, RETRY_MILLIS));
  }
}

/**
 * Yields the complete, non-empty lines of each read, until the connection ends or fails.
 * @param {ReadableStream<Uint8Array>} body
 * @returns {AsyncGenerator<string[]>}
 */
async function* readLines(body) {
  const [reader, decoder] = [body.getReader(), new TextDecoder()];
  let partial = "";
  for (;;) {
    const chunk = await reader.read().catch(() => null);
    if (!chunk?.value) return;
    const lines = (partial + decoder.decode(chunk.value, { stream: true })).split("\n");
    partial = lines.pop() ?? "";
    yield lines.filter(Boolean);
  }
}
