// Runs a command on one worker.

import { useEffect, useRef, useState } from "preact/hooks";
import { ask, failure } from "../actions.js";
import { ApiError, stream } from "../api.js";
import { plain } from "../format.js";
import { html } from "../html.js";
import { Note, Panel, prose, submitted } from "../parts.js";
import { State } from "../states.js";
import { Output } from "./logs.js";

/** @import { ExecLine, Node } from "api" */
/** @typedef {{output: string, cut?: boolean, end?: {tone: import("../states.js").Tone, text: string}}} Run */

const KEPT_CHARACTERS = 200000;
const TIMEOUT = "5m";

/**
 * Splits at blanks outside quotes. No shell is involved, so that the worker's list of allowed programs applies.
 * @param {string} line
 */
function split(line) {
  const quotes = /"([^"]*)"|'([^']*)'/g;
  const bare = line.replace(quotes, "");
  if (/["']/.test(bare)) throw new Error("A quote is not closed.");
  if (/[|&;<>$`\\]/.test(bare)) throw new Error("No shell reads this line. Quote the special characters, or write: sh -c '…'");
  return (line.match(/(?:"[^"]*"|'[^']*'|[^\s"'])+/g) ?? []).map((word) => word.replace(quotes, "$1$2"));
}

/** @param {{node: Node}} props */
export function Exec({ node }) {
  const [run, setRun] = useState(/** @type {Run | null} */ (null));
  const [mistake, setMistake] = useState("");
  const abort = useRef(new AbortController());
  useEffect(() => () => abort.current.abort(), []);
  const start = async (/** @type {string[]} */ command) => {
    const { signal } = (abort.current = new AbortController());
    /** @type {Run} */
    const state = { output: "" };
    setRun({ ...state });
    try {
      for await (const lines of stream("exec", { method: "POST", body: { nodes: [node.id], command, timeout: TIMEOUT }, signal })) {
        for (const line of lines) add(state, line);
        setRun({ ...state });
      }
      if (!state.end) throw new ApiError("the answer broke off", 0);
    } catch (error) {
      const text = signal.aborted ? "Cancelled. The command may have had effects." : failure(error);
      setRun({ ...state, end: state.end ?? { tone: "bad", text } });
    }
  };
  const confirm = submitted((fields) => {
    try {
      const command = split(fields.command);
      setMistake("");
      const children = html`<p class="chips">${command.map((word) => html`<code>${word}</code>`)}</p><p>The event history records this command.</p>`;
      ask({ label: "Run", title: `Run this on ${node.name}?`, harmful: true, children, run: async () => (start(command), "") });
    } catch (error) {
      setRun(null);
      setMistake(/** @type {Error} */ (error).message);
    }
  });
  const isRunning = Boolean(run && !run.end);
  return html`
    <${Panel} title="Run a command" id="exec">
      <form class="row" onSubmit=${confirm}>
        <input name="command" class="code" aria-label="Command" placeholder="df -h" required pattern=".*\\S.*"
          autocomplete="off" autocapitalize="off" spellcheck=${false} />
        <button class="action" disabled=${isRunning}>Run</button>
        ${isRunning && html`<button type="button" onClick=${() => abort.current.abort()}>Cancel</button>`}
      </form>
      ${mistake && html`<p class="note error" role="alert">${mistake}</p>`}
      ${run?.cut && html`<${Note}>Only the end of the output is shown.<//>`}
      ${run?.output && html`<${Output} label="Output of the command">${plain(run.output)}<//>`}
      ${run && html`<p class="note" role="status"><${State} tone=${run.end?.tone ?? "busy"}>${prose(run.end?.text ?? "Running…")}<//></p>`}
    <//>`;
}

/**
 * @param {Run} run
 * @param {ExecLine} line
 */
function add(run, { stdout, stderr, outcome, error, exit_code: code }) {
  const output = run.output + (stdout ?? "") + (stderr ?? "");
  run.cut ||= output.length > KEPT_CHARACTERS;
  run.output = output.slice(-KEPT_CHARACTERS);
  if (error) run.end = { tone: "bad", text: failure(new ApiError(error.detail, 200, outcome ?? "unknown")) };
  else if (outcome) run.end = { tone: code === 0 ? "ok" : "bad", text: `Exit code ${code}` };
}
