// Starts the page, selects the view of the URL, and draws it after each change.

import { explain, request, takeToken } from "./api.js";
import { Connection } from "./connection.js";
import { h, render } from "./dom.js";
import { count } from "./format.js";
import { Log } from "./logs.js";
import { buildModel } from "./model.js";
import { linkProblems } from "./problems.js";
import { Releases } from "./releases.js";
import { parameter, segments, withQuery } from "./routes.js";
import { search } from "./search.js";
import { containerView } from "./views/container.js";
import { frame } from "./views/frame.js";
import { projectView } from "./views/history.js";
import { LISTS, LIST_NAMES, listView, searchView } from "./views/lists.js";
import { networkView } from "./views/network.js";
import { nodeView } from "./views/node.js";
import { overview } from "./views/overview.js";
import { serviceView } from "./views/service.js";
import { traceRequest, whyView } from "./views/why.js";
import { empty } from "./widgets.js";

/** @import { Children } from "./dom.js" */
/** @import { Container, Model } from "./model.js" */
/** @import { Problem } from "./problems.js" */
/** @import { Matches } from "./search.js" */
/** @import { Trace } from "./views/why.js" */

/** After drawing, the page pauses for a multiple of that time, so that input is handled even in a large cluster. */
const PAUSE_FACTOR = 8;
const [MIN_PAUSE_MS, MAX_PAUSE_MS] = [50, 500];

const root = /** @type {HTMLElement} */ (document.getElementById("page"));
const connection = new Connection(scheduleDraw);
let [nextDrawAt, isDrawScheduled] = [0, false];

/**
 * The request that belongs to the current view.
 * @type {{ key: string, stop: AbortController, log?: Log, trace?: Trace, releases?: Releases } | undefined}
 */
let task;

/** @returns {void} */
function scheduleDraw() {
  if (isDrawScheduled) return;
  isDrawScheduled = true;
  setTimeout(() => {
    isDrawScheduled = false;
    draw();
  }, nextDrawAt - performance.now());
}

/** @returns {void} */
function draw() {
  const startedAt = performance.now();
  const { state, isLive } = connection;
  if (state?.details) {
    const model = buildModel(state, state.details);
    const [problems, matches] = [linkProblems(model), search(model, parameter("q"))];
    const problemCount = problems.filter((it) => it.level !== "note").length;
    const [title, view] = selectView(model, problems, matches);
    render(root, frame(connection, matches, problemCount, view));
    document.title = [isLive && problemCount > 0 && count(problemCount, "problem"), title, "arpanet2"].filter(Boolean).join(" · ");
  } else {
    stopTask();
    render(root, frame(connection, undefined, 0, undefined));
    document.title = "arpanet2";
  }
  const now = performance.now();
  nextDrawAt = now + Math.min(MAX_PAUSE_MS, Math.max(MIN_PAUSE_MS, PAUSE_FACTOR * (now - startedAt)));
}

/**
 * @param {Model} model
 * @param {Problem[]} problems
 * @param {Matches} matches
 * @returns {[title: string, view: Children]}
 */
function selectView(model, problems, matches) {
  const [kind, ...rest] = segments();
  const name = rest.at(-1) ?? "";
  const container = kind === "containers" ? model.nodeAt.get(rest[0])?.containers.find((it) => it.name === name) : undefined;
  if (container) return [name, containerView(container, problems, followLog(container))];
  if (kind === "projects" && name) return [name, projectView(name, followReleases(name), model, problems)];
  if (kind === "why") return ["Why", whyView(model, startTrace(model))];
  stopTask();
  if (kind === "") return ["Overview", overview(model, problems, connection.isLive)];
  const list = LIST_NAMES.find((it) => it === kind);
  if (kind === "search") return ["Search", searchView(model, matches, parameter("q"))];
  if (!list) return ["Not found", [empty("There is no such page. ", h("a", { href: "/" }, "Show the overview"))]];
  if (!name) return [LISTS[list].title, listView(list, model, matches, parameter("q"))];
  const node = list === "nodes" && model.nodes.find((it) => it.address === name || it.name === name);
  if (node) return [node.name, nodeView(node, model, problems)];
  const service = list === "services" && model.services.find((it) => it.name === name);
  if (service) return [name, serviceView(service, model, problems)];
  const network = list === "networks" && model.networks.find((it) => it.name === name);
  if (network) return [name, networkView(network, problems)];
  const back = h("a", { href: `/${list}` }, `Show all ${list}`);
  return [
    name,
    [h("div", { class: "title" }, h("h1", {}, name)), empty("It is not in the cluster now. It appears here if it returns. ", back)],
  ];
}

/** @returns {void} */
function stopTask() {
  task?.stop.abort();
  task = undefined;
}

/**
 * @param {Container} container
 * @returns {Log}
 */
function followLog({ node, name, shown }) {
  const isRunning = shown.state === "running";
  const key = `${node.address} ${name} ${shown.id} ${isRunning} ${document.hidden}`;
  if (task?.key === key && task.log) return task.log;
  stopTask();
  const [log, stop] = [new Log(), new AbortController()];
  task = { key, stop, log };
  if (!document.hidden) void log.follow(`${node.address}/${name}`, isRunning, stop.signal, scheduleDraw);
  return log;
}

/**
 * @param {string} project
 * @returns {Releases}
 */
function followReleases(project) {
  const key = `${project} ${document.hidden}`;
  if (task?.key === key && task.releases) return task.releases;
  stopTask();
  const releases = new Releases();
  task = { key, stop: new AbortController(), releases };
  if (!document.hidden) void releases.follow(project, task.stop.signal, scheduleDraw);
  return releases;
}

/**
 * @param {Model} model
 * @returns {Trace | undefined}
 */
function startTrace(model) {
  if (task?.key === location.search) return task.trace;
  stopTask();
  if (!parameter("from").trim() || !parameter("to").trim()) return undefined;
  /** @type {Trace} */
  const trace = {};
  task = { key: location.search, stop: new AbortController(), trace };
  void request(traceRequest(model), task.stop.signal)
    .then(async (response) => (trace.diagnosis = await response.json()))
    .catch((/** @type {unknown} */ error) => (trace.error = explain(error)))
    .finally(() => {
      trace.finishedAt = Date.now();
      scheduleDraw();
    });
  return trace;
}

/**
 * Draws another URL, and shows its parameters in the input fields.
 * @returns {void}
 */
function showLocation() {
  stopTask();
  draw();
  for (const input of root.querySelectorAll("input")) input.value = input.defaultValue;
}

/**
 * @param {string} url
 * @returns {void}
 */
function navigate(url) {
  const before = location.pathname;
  if (url !== before + location.search) history.pushState(null, "", url);
  showLocation();
  if (location.pathname === before) return;
  scrollTo(0, 0);
  document.getElementById("main")?.focus({ preventScroll: true });
}

root.addEventListener("click", (event) => {
  const href = event.target instanceof Element && event.target.closest("a")?.getAttribute("href");
  if (!href || event.ctrlKey || event.metaKey || event.shiftKey || event.altKey) return;
  event.preventDefault();
  if (href === "#main") document.getElementById("main")?.focus();
  else navigate(href);
});

root.addEventListener("submit", (event) => {
  event.preventDefault();
  const form = new FormData(/** @type {HTMLFormElement} */ (event.target));
  navigate(withQuery("/why", { from: String(form.get("from")).trim(), to: String(form.get("to")).trim() }));
});

root.addEventListener("input", ({ target }) => {
  if (target instanceof HTMLInputElement && target.id === "search") {
    const isList = ["search", ...LIST_NAMES].includes(location.pathname.slice(1));
    if (isList) history.replaceState(null, "", withQuery(location.pathname, { q: target.value }));
    else history.pushState(null, "", withQuery("/search", { q: target.value }));
  }
  draw();
});

addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target instanceof HTMLInputElement) return;
  event.preventDefault();
  document.getElementById("search")?.focus();
});

addEventListener("popstate", () => {
  if (takeToken()) void connection.open();
  showLocation();
});

// A browser opens at most six connections to a server, so only visible tabs have one.
document.addEventListener("visibilitychange", () => {
  if (document.hidden) connection.close();
  else void connection.open();
  draw();
});

takeToken();
draw();
if (!document.hidden) void connection.open();
