// The chat page. It follows one channel, and resumes after the last displayed message when it reconnects.

const MAX_SHOWN = 1000;
// The server sends its status every second, so a connection that is silent for this long is dead.
const SILENCE_MS = 4000;

/** @param {string} id */
const element = (id) => /** @type {HTMLElement} */ (document.getElementById(id));
/** @param {string} id */
const input = (id) => /** @type {HTMLInputElement} */ (element(id));

const channel = new URLSearchParams(location.search).get("channel") || "general";
const query = new URLSearchParams({ channel });
let lastSeq = "";

/** @param {{time: string, name: string, text: string}} message */
function show({ time, name, text }) {
  const list = element("messages");
  const atEnd = list.scrollHeight - list.scrollTop - list.clientHeight < 40;
  const line = list.appendChild(document.createElement("p"));
  const parts = { time: new Date(time).toLocaleTimeString(), strong: name || "anonymous", span: text };
  for (const [tag, content] of Object.entries(parts)) {
    line.appendChild(document.createElement(tag)).textContent = content;
  }
  if (list.childElementCount > MAX_SHOWN) list.firstElementChild?.remove();
  if (atEnd) list.scrollTop = list.scrollHeight;
}

/** @param {string} text @param {boolean} ready */
function showStatus(text, ready) {
  const status = element("status");
  if (status.textContent !== text) status.textContent = text;
  status.classList.toggle("ready", ready);
}

/** Shows messages until the connection fails. */
async function follow() {
  const source = new EventSource(`live?${query}&after=${lastSeq}&join=true`);
  await new Promise((failed) => {
    let timer = setTimeout(failed, SILENCE_MS);
    const resetTimer = () => {
      clearTimeout(timer);
      timer = setTimeout(failed, SILENCE_MS);
    };
    source.addEventListener("error", failed);
    source.addEventListener("message", (event) => {
      lastSeq = event.lastEventId;
      show(JSON.parse(event.data));
      resetTimer();
    });
    source.addEventListener("reset", () => {
      lastSeq = "0";
      element("messages").replaceChildren();
    });
    source.addEventListener("status", (event) => {
      const { node, ready } = JSON.parse(event.data);
      showStatus(ready ? node : `${node} is out of sync`, ready);
      resetTimer();
    });
  });
  source.close();
  showStatus("reconnecting", false);
  setTimeout(follow, 500);
}

/** Sends a message, and clears the input only after the cluster has stored it. @param {Event} event */
async function send(event) {
  event.preventDefault();
  const text = input("text");
  if (text.readOnly) return;
  text.readOnly = true;
  try {
    const response = await fetch(`messages?${query}`, {
      method: "POST",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ name: input("name").value, text: text.value }),
      signal: AbortSignal.timeout(10_000),
    });
    element("error").textContent = (await response.json()).error ?? "";
    if (response.ok) text.value = "";
  } catch {
    element("error").textContent = "the server did not answer; the message may still appear";
  }
  text.readOnly = false;
}

input("channel").value = channel;
input("name").value = sessionStorage.getItem("name") ?? "";
input("name").addEventListener("input", () => sessionStorage.setItem("name", input("name").value));
element("compose").addEventListener("submit", send);
follow();
