// Runs a command on one worker.

import { useEffect, useRef, useState } from "preact/hooks";
import { describeFailure, requestConfirmation } from "../actions.js";
import { ApiError, stream } from "../api.js";
import { stripAnsi } from "../format.js";
import { html } from "../html.js";
import { Note, Panel, renderMessage, submitHandler } from "../parts.js";
import { State } from "../states.js";
import { Output } from "./logs.js";

/** @import { ExecLine, Node } from "api" */
/** @typedef {{output: string, truncated?: boolean, result?: {tone: import("../states.js").Tone, text: string}}} Run */

const MAX_OUTPUT_CHARS = 200000;
const EXEC_TIMEOUT = "5m";

/**
 * Splits a command line at whitespace outside quotes. No shell is involved, so the worker's allowlist of commands
 * applies.
 * @param {string} line
 */
function splitCommandLine(line) {
  const quotes = /"([^"]*)"|'([^']*)'/g;
  const unquoted = line.replace(quotes, "");
  if (/["']/.test(unquoted)) throw new Error("A quote is not closed.");
  if (/[|&;<>$`\\]/.test(unquoted)) throw new Error("This command does not run in a shell. Quote the special characters, or write: sh -c '…'");
  return (line.match(/(?:"[^"]*"|'[^']*'|[^\s"'])+/g) ?? []).map((word) => word.replace(quotes, "$1$2"));
}

/** @param {{node: Node}} props */
export function Exec({ node }) {
  const [run, setRun] = useState(/** @type {Run | null} */ (null));
  const [parseError, setParseError] = useState("");
  const abort = useRef(new AbortController());
  useEffect(() => () => abort.current.abort(), []);
  const start = async (/** @type {string[]} */ command) => {
    const { signal } = (abort.current = new AbortController());
    /** @type {Run} */
    const state = { output: "" };
    setRun({ ...state });
    try {
      for await (const lines of stream("exec", { method: "POST", body: { nodes: [node.id], command, timeout: EXEC_TIMEOUT }, signal })) {
        for (const line of lines) applyLine(state, line);
        setRun({ ...state });
      }
      if (!state.result) throw new ApiError("the response was interrupted", 0);
    } catch (error) {
      const text = signal.aborted ? "Cancelled. The command may have had effects." : describeFailure(error);
      setRun({ ...state, result: state.result ?? { tone: "bad", text } });
    }
  };
  const confirm = submitHandler((fields) => {
    try {
      const command = splitCommandLine(fields.command);
      setParseError("");
      const children = html`<p class="chips">${command.map((word) => html`<code>${word}</code>`)}</p><p>The event history records this command.</p>`;
      requestConfirmation({ label: "Run", title: `Run this on ${node.name}?`, destructive: true, children, run: async () => (start(command), "") });
    } catch (error) {
      setRun(null);
      setParseError(/** @type {Error} */ (error).message);
    }
  });
  const isRunning = Boolean(run && !run.result);
  return html`
    <${Panel} title="Run a command" id="exec">
      <form class="row" onSubmit=${confirm}>
        <input name="command" class="code" aria-label="Command" placeholder="df -h" required pattern=".*\\S.*"
          autocomplete="off" autocapitalize="off" spellcheck=${false} />
        <button class="action" disabled=${isRunning}>Run</button>
        ${isRunning && html`<button type="button" onClick=${() => abort.current.abort()}>Cancel</button>`}
      </form>
      ${parseError && html`<p class="note error" role="alert">${parseError}</p>`}
      ${run?.truncated && html`<${Note}>Only the end of the output is shown.<//>`}
      ${run?.output && html`<${Output} label="Command output">${stripAnsi(run.output)}<//>`}
      ${run && html`<p class="note" role="status"><${State} tone=${run.result?.tone ?? "busy"}>${renderMessage(run.result?.text ?? "Running…")}<//></p>`}
    <//>`;
}

/**
 * @param {Run} run
 * @param {ExecLine} line
 */
function applyLine(run, { stdout, stderr, outcome, error, exit_code: code }) {
  const output = run.output + (stdout ?? "") + (stderr ?? "");
  run.truncated ||= output.length > MAX_OUTPUT_CHARS;
  run.output = output.slice(-MAX_OUTPUT_CHARS);
  if (error) run.result = { tone: "bad", text: describeFailure(new ApiError(error.detail, 200, outcome ?? "unknown")) };
  else if (outcome) run.result = { tone: code === 0 ? "ok" : "bad", text: `Exit code ${code}` };
}
