// The application shell: sign-in, navigation, and the status of the connection to the cluster.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { ConfirmationHost } from "./actions.js";
import { SESSION_STORAGE_KEY, asApiError, currentSession, signIn } from "./api.js";
import { ConnectionBanner, loadContact } from "./connection.js";
import { keepFocus } from "./focus.js";
import { formatDateTime, toSentence } from "./format.js";
import { html } from "./html.js";
import { useEvent, useLive } from "./live.js";
import { finishLogin, logOut } from "./login.js";
import { Heading, Note, lazyTitle } from "./parts.js";
import { currentRoute, link } from "./route.js";
import { State } from "./states.js";
import { Control } from "./views/control.js";
import { Events } from "./views/events.js";
import { InstanceView } from "./views/instance.js";
import { Instances } from "./views/instances.js";
import { Keys } from "./views/keys.js";
import { NodeView } from "./views/node.js";
import { Nodes } from "./views/nodes.js";
import { Overview } from "./views/overview.js";
import { Queue, QueueView } from "./views/queue.js";
import { Search } from "./views/search.js";
import { Secrets } from "./views/secrets.js";
import { ServiceView, Services } from "./views/services.js";
import { SignIn } from "./views/signin.js";
import { Tasks } from "./views/tasks.js";
import { TopicView, Topics } from "./views/topics.js";
import { Webhooks } from "./views/webhooks.js";

/** @import { Session } from "api" */
/** @import { Contact } from "./connection.js" */
/** @import { Live } from "./live.js" */
/** @import { Route } from "./route.js" */
/** @typedef {Route & {contact: Live<Contact>}} ViewProps */
/** @typedef {(props: ViewProps) => import("./html.js").Content} View */

/** @type {{path: string, title?: string, list: View, item?: View, byNode?: boolean}[]} */
// The sections with `byNode` share the node selector, and are available to site-limited sessions. Those with a
// title appear in the navigation.
const SECTIONS = [
  { path: "", title: "Overview", list: Overview, byNode: true },
  { path: "nodes", title: "Nodes", list: Nodes, item: NodeView, byNode: true },
  { path: "instances", title: "Instances", list: Instances, item: InstanceView, byNode: true },
  { path: "tasks", title: "Tasks", list: Tasks, byNode: true },
  { path: "services", title: "Services", list: Services, item: ServiceView, byNode: true },
  { path: "queue", title: "Queue", list: Queue, item: QueueView, byNode: true },
  { path: "events", title: "Events", list: Events, byNode: true },
  { path: "topics", title: "Topics", list: Topics, item: TopicView },
  { path: "keys", title: "Keys", list: Keys },
  { path: "secrets", title: "Secrets", list: Secrets },
  { path: "webhooks", title: "Webhooks", list: Webhooks },
  { path: "control", title: "Control", list: Control },
  { path: "search", list: Search, byNode: true },
];
const THEME_STORAGE_KEY = "longshore.theme";
/** The default cluster name is hidden, because it would only repeat the product name next to it. */
const DEFAULT_CLUSTER_NAME = "longshore";

/** @param {Session} session */
const scopeLabel = ({ scope }) => (scope === "read" ? "read-only" : scope);

/** @param {{session: Session, replaced?: boolean}} props */
function Shell({ session, replaced }) {
  const route = currentRoute();
  const contact = useLive(loadContact, []);
  const section = SECTIONS.find(({ path }) => path === route.section);
  const view = session.where && section && !section.byNode ? NotAvailable : ((route.name ? section?.item : section?.list) ?? NotFound);
  const name = contact.data?.cluster?.cluster;
  const connectionError = contact.error;
  const noQuorum = contact.data && !contact.data.quorum;
  const [tone, status] = connectionError ? ["bad", "No contact"] : noQuorum ? ["bad", "No quorum"]
    : contact.data && !contact.stale ? ["ok", "Live"] : ["idle", "Connecting"];
  // On a phone, the navigation and the session's controls are behind a button.
  const [isMenuOpen, setMenuOpen] = useState(false);
  const main = () => document.querySelector("main");
  useEffect(() => {
    // A new filter leads back to the first page, while the user may still be typing.
    if (!document.activeElement?.matches("input")) main()?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [route.section, route.name, route.query.after]);
  return html`
    <header class=${isMenuOpen ? "top open" : "top"}>
      <button class="skip" onClick=${() => main()?.focus()}>Skip to content</button>
      <a class="brand" href="#/"><img src="icon.svg" alt="" />Longshore <span>${session.where ?? (name !== DEFAULT_CLUSTER_NAME && name)}</span></a>
      <button class="menu" aria-expanded=${isMenuOpen} onClick=${() => setMenuOpen(!isMenuOpen)}>Menu</button>
      <nav aria-label="Views" onClick=${() => setMenuOpen(false)}>
        ${SECTIONS.filter(({ title, byNode }) => title && (byNode || !session.where)).map(({ path, title, byNode }) => html`
          <a href=${link(path, "", { where: byNode ? route.query.where : "" })} aria-current=${path === route.section ? "page" : null}>${title}</a>`)}
      </nav>
      <div class="session">
        <span id="contact"><${State} tone=${tone}>${status}<//></span>
        <span id="who" onPointerEnter=${lazyTitle(() => `Signed in until ${formatDateTime(session.expires)}`)}>${session.who} · ${scopeLabel(session)}</span>
        <button class="quiet theme" aria-label="Switch between light and dark" title="Light or dark" onClick=${switchTheme} />
        <button class="quiet" onClick=${logOut}>Sign out</button>
      </div>
    </header>
    <main tabindex="-1" class=${connectionError || noQuorum ? "stale" : ""}>
      <div role="alert">
        ${replaced && html`
          <p class="banner warn"><strong>This tab is now signed in as ${session.who} (${scopeLabel(session)}).</strong>
            ${" "}A link was opened in another tab, and all tabs share one session. Use a private window for a second one.</p>`}
        <${ConnectionBanner} contact=${contact} />
      </div>
      <${view} key=${link(route.section, route.name)} ...${route} contact=${contact} />
      <${ConfirmationHost} />
    </main>`;
}

const NotAvailable = () => html`
  <${Heading} title="Not available" /><${Note}>This view covers the whole cluster, but this session is limited to some nodes.<//>`;

const NotFound = () => html`<${Heading} title="Not found" /><${Note}>There is no view at this address.<//>`;

function switchTheme() {
  const isDark = (localStorage.getItem(THEME_STORAGE_KEY) ?? (matchMedia("(prefers-color-scheme: dark)").matches && "dark")) === "dark";
  localStorage.setItem(THEME_STORAGE_KEY, isDark ? "light" : "dark");
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem(THEME_STORAGE_KEY) ?? "";
}

/**
 * Exchanges a sign-in link's code for a session, and removes it from the URL and the history. Returns an error message,
 * or "".
 */
async function redeemSignInCode() {
  const code = /^#code=(.*)/.exec(location.hash)?.[1];
  if (code === undefined) return "";
  history.replaceState(null, "", "#/");
  return signIn(code).then(() => "", (error) => asApiError(error).message);
}

/** @param {{signInError: string}} props */
function App({ signInError }) {
  const [{ reason, replaced }, setSignInState] = useState(/** @type {{reason: string, replaced?: boolean}} */ ({ reason: signInError }));
  useEvent("hashchange", async () => setSignInState({ reason: await redeemSignInCode() }));
  useEvent("storage", (event) => {
    const { key, oldValue } = /** @type {StorageEvent} */ (event);
    if (key !== THEME_STORAGE_KEY) setSignInState({ reason: "", replaced: key === SESSION_STORAGE_KEY && oldValue !== null });
  });
  useEvent("signedout", (event) => setSignInState({ reason: /** @type {CustomEvent} */ (event).detail }));
  const session = currentSession();
  if (!session) return html`<${SignIn} key=${reason} reason=${reason} onSignIn=${() => setSignInState({ reason: "" })} />`;
  return html`
    <${Shell} key=${session.token} session=${session} replaced=${replaced} />
    ${reason && html`<div class="toast" role="status">${toSentence(reason)} Your previous session is still active.</div>`}`;
}

addEventListener("keydown", (event) => {
  const search = document.getElementById("search");
  if (event.key !== "/" || !search || document.activeElement?.matches("input, textarea, select")) return;
  event.preventDefault();
  search.focus();
});
applyTheme();
keepFocus();
render(html`<${App} signInError=${(await finishLogin()) || (await redeemSignInCode())} />`, document.body);
