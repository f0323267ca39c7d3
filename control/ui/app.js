// The frame: signing in, navigation, and the state of the contact with the cluster.

import { render } from "preact";
import { useEffect, useState } from "preact/hooks";
import { Questions } from "./actions.js";
import { STORED, asApiError, get, isLimited, probeQuorum, session, signIn, signOut } from "./api.js";
import { dateTime, sentence } from "./format.js";
import { html } from "./html.js";
import { useEvent, useLive } from "./live.js";
import { Heading, Note, prose } from "./parts.js";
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
import { Tasks } from "./views/tasks.js";
import { Topics, TopicView } from "./views/topics.js";

/** @import { ClusterStatus, Session } from "api" */
/** @import { Live } from "./live.js" */
/** @import { Route } from "./route.js" */
/** @typedef {{quorum: boolean, cluster?: ClusterStatus}} Contact */
/** @typedef {Route & {contact: Live<Contact>}} ViewProps */
/** @typedef {(props: ViewProps) => import("./html.js").Content} View */

/** @type {{path: string, title: string, list: View, item?: View, byNode?: boolean}[]} */
// Those that are about nodes share the selector, and serve limited sessions.
const SECTIONS = [
  { path: "", title: "Overview", list: Overview, byNode: true },
  { path: "nodes", title: "Nodes", list: Nodes, item: NodeView, byNode: true },
  { path: "instances", title: "Instances", list: Instances, item: InstanceView, byNode: true },
  { path: "tasks", title: "Tasks", list: Tasks, byNode: true },
  { path: "events", title: "Events", list: Events, byNode: true },
  { path: "topics", title: "Topics", list: Topics, item: TopicView },
  { path: "keys", title: "Keys", list: Keys },
  { path: "control", title: "Control", list: Control },
];
const THEME = "longshore.theme";
/** Beside the product's name it says nothing. */
const DEFAULT_CLUSTER = "longshore";

/** @param {Session} who */
const rights = ({ scope }) => (scope === "read" ? "read-only" : scope);

/** @returns {Promise<Contact>} */
async function loadContact() {
  if (isLimited()) return { quorum: await probeQuorum() };
  const cluster = await get("cluster");
  return { quorum: cluster.quorum, cluster };
}

/** @param {{who: Session, replaced?: boolean}} props */
function Shell({ who, replaced }) {
  const route = currentRoute();
  const contact = useLive(loadContact, []);
  const section = SECTIONS.find(({ path }) => path === route.section);
  const view = who.where && section && !section.byNode ? OutOfReach : ((route.name ? section?.item : section?.list) ?? NotFound);
  const name = contact.data?.cluster?.cluster;
  const lost = contact.error;
  const noQuorum = contact.data && !contact.data.quorum;
  const [tone, status] = lost ? ["bad", "No contact"] : noQuorum ? ["bad", "No quorum"]
    : contact.data && !contact.stale ? ["ok", "Live"] : ["idle", "Connecting"];
  const main = () => document.querySelector("main");
  useEffect(() => {
    main()?.focus({ preventScroll: true });
    scrollTo(0, 0);
  }, [route.section, route.name, route.query.after]);
  return html`
    <header class="top">
      <button class="skip" onClick=${() => main()?.focus()}>Skip to content</button>
      <a class="brand" href="#/"><img src="icon.svg" alt="" />Longshore <span>${who.where ?? (name !== DEFAULT_CLUSTER && name)}</span></a>
      <nav aria-label="Views">
        ${SECTIONS.filter(({ byNode }) => byNode || !who.where).map(({ path, title, byNode }) => html`
          <a href=${link(path, "", { where: byNode ? route.query.where : "" })} aria-current=${path === route.section ? "page" : null}>${title}</a>`)}
      </nav>
      <div class="session">
        <span id="contact"><${State} tone=${tone}>${status}<//></span>
        <span id="who" title="Signed in until ${dateTime(who.expires)}">${who.who} · ${rights(who)}</span>
        <button class="quiet theme" aria-label="Switch between light and dark" title="Light or dark" onClick=${switchTheme} />
        <button class="quiet" onClick=${() => signOut()}>Sign out</button>
      </div>
    </header>
    <main tabindex="-1" class=${lost || noQuorum ? "stale" : ""}>
      <div role="alert">
        ${replaced && html`
          <p class="banner warn"><strong>This tab is now signed in as ${who.who} (${rights(who)}).</strong>
            ${" "}A link was opened in another tab, and all tabs share one session. Use a private window for a second one.</p>`}
        ${lost ? html`
          <p class="banner"><strong>No contact with this control node.</strong>
            ${contact.at ? ` What you see is from ${dateTime(contact.at)}.` : ""} The page keeps trying; other control nodes may still answer.</p>`
        : noQuorum && html`
          <p class="banner"><strong>The cluster has no quorum.</strong> What you see may be outdated, and changes fail until a majority of the control nodes is back.</p>`}
      </div>
      <${view} key=${link(route.section, route.name)} ...${route} contact=${contact} />
      <${Questions} />
    </main>`;
}

const OutOfReach = () => html`
  <${Heading} title="Not available" /><${Note}>This view is about the whole cluster, and this session is limited to some nodes.<//>`;

const NotFound = () => html`<${Heading} title="Not found" /><${Note}>There is no view at this address.<//>`;

/** @param {{reason: string}} props */
const SignedOut = ({ reason }) => html`
  <main class="signed-out">
    <img src="icon.svg" alt="" />
    <${Heading} title="Sign in" />
    ${reason && html`<p class="error" role="alert">${prose(sentence(reason))}</p>`}
    <p>Run this in a terminal, and open the link that it prints.</p>
    <pre>longshore dashboard</pre>
  </main>`;

function switchTheme() {
  const isDark = (localStorage.getItem(THEME) ?? (matchMedia("(prefers-color-scheme: dark)").matches && "dark")) === "dark";
  localStorage.setItem(THEME, isDark ? "light" : "dark");
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem(THEME) ?? "";
}

/** Exchanges a link's code, and takes it out of the address and the history. Returns why that failed. */
async function redeem() {
  const code = /^#code=(.*)/.exec(location.hash)?.[1];
  if (code === undefined) return "";
  history.replaceState(null, "", "#/");
  return signIn(code).then(() => "", (error) => asApiError(error).message);
}

/** @param {{refusal: string}} props */
function App({ refusal }) {
  const [{ reason, replaced }, update] = useState(/** @type {{reason: string, replaced?: boolean}} */ ({ reason: refusal }));
  useEvent("hashchange", async () => update({ reason: await redeem() }));
  useEvent("storage", (event) => {
    const { key, oldValue } = /** @type {StorageEvent} */ (event);
    if (key !== THEME) update({ reason: "", replaced: key === STORED && oldValue !== null });
  });
  useEvent("signedout", (event) => update({ reason: /** @type {CustomEvent} */ (event).detail }));
  const who = session();
  if (!who) return html`<${SignedOut} reason=${reason} />`;
  return html`
    <${Shell} key=${who.token} who=${who} replaced=${replaced} />
    ${reason && html`<div class="toast" role="status">${sentence(reason)} You are still signed in from before.</div>`}`;
}

addEventListener("keydown", (event) => {
  const search = document.getElementById("search");
  if (event.key !== "/" || !search || document.activeElement?.matches("input, textarea, select")) return;
  event.preventDefault();
  search.focus();
});
applyTheme();
render(html`<${App} refusal=${await redeem()} />`, document.body);
