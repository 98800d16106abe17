// Starts the page, selects the view of the URL, and draws it after each change.

import { explain, request, takeToken } from "./api.js";
import { Connection } from "./connection.js";
import { h, render } from "./dom.js";
import { count } from "./format.js";
import { Log } from "./logs.js";
import { buildModel } from "./model.js";
import { Poll } from "./poll.js";
import { linkProblems } from "./problems.js";
import { parameter, path, segments, withQuery } from "./routes.js";
import { search } from "./search.js";
import { containerView } from "./views/container.js";
import { frame } from "./views/frame.js";
import { LISTS, LIST_NAMES, listView, searchView } from "./views/lists.js";
import { logView } from "./views/log.js";
import { networkView } from "./views/network.js";
import { nodeView } from "./views/node.js";
import { overview } from "./views/overview.js";
import { projectView } from "./views/project.js";
import { serviceView } from "./views/service.js";
import { traceRequest, whyView } from "./views/why.js";
import { empty } from "./widgets.js";

/** @import { Children } from "./dom.js" */
/** @import { ServiceLog } from "./messages.d.ts" */
/** @import { Container, Model } from "./model.js" */
/** @import { Problem } from "./problems.js" */
/** @import { Matches } from "./search.js" */
/** @import { Project } from "./projects.js" */
/** @import { ProjectData } from "./views/project.js" */
/** @import { Trace } from "./views/why.js" */

/** After drawing, the page pauses for a multiple of that time, so that input is handled even in a large cluster. */
const PAUSE_FACTOR = 8;
const [MIN_PAUSE_MS, MAX_PAUSE_MS] = [50, 500];
/** The pauses between the requests of a project's view. Those for its traffic reach all nodes. */
const [RELEASE_PAUSE_MS, TRAFFIC_PAUSE_MS] = [2000, 5000];

const root = /** @type {HTMLElement} */ (document.getElementById("page"));
const connection = new Connection(scheduleDraw);
let [nextDrawAt, isDrawScheduled] = [0, false];

/**
 * The request that belongs to the current view.
 * @type {{ key: string, stop: AbortController, log?: Log, trace?: Trace, project?: ProjectData, serviceLog?: Poll<ServiceLog> } | undefined}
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
  const name = kind === "containers" ? (rest.at(-1) ?? "") : rest.filter(Boolean).join("/");
  const container = kind === "containers" ? model.nodeAt.get(rest[0])?.containers.find((it) => it.name === name) : undefined;
  if (container) return [name, containerView(container, problems, followLog(container))];
  const project = kind === "projects" && model.projects.find((it) => it.name === name);
  if (project) return [name, projectView(project, followProject(project), model, problems)];
  if (kind === "logs" && name) return [`Log of ${name}`, logView(name, readServiceLog(name))];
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
  const aliased = list === "services" ? model.services.filter((it) => it.aliases.includes(name)) : [];
  if (aliased.length === 1) return [name, serviceView(aliased[0], model, problems)];
  if (aliased.length > 1) return [name, listView(list, model, { ...matches, services: aliased }, "")];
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
 * @param {Project} project
 * @returns {ProjectData}
 */
function followProject({ name, urls }) {
  const key = `${name} ${urls.length > 0} ${parameter("status")} ${document.hidden}`;
  if (task?.key === key && task.project) return task.project;
  const earlier = task?.key.startsWith(`${name} `) ? task.project : undefined;
  stopTask();
  /** @type {ProjectData} */
  const data = { releases: new Poll(), activity: new Poll(), ...earlier, requests: new Poll() };
  task = { key, stop: new AbortController(), project: data };
  if (document.hidden) return data;
  const { signal } = task.stop;
  void data.releases.follow(path("api", "releases", name), RELEASE_PAUSE_MS, signal, scheduleDraw);
  if (urls.length > 0) {
    const requests = withQuery(path("api", "requests", name), { status: parameter("status") });
    void data.requests.follow(requests, TRAFFIC_PAUSE_MS, signal, scheduleDraw);
    void data.activity.follow(path("api", "activity", name), TRAFFIC_PAUSE_MS, signal, scheduleDraw);
  }
  return data;
}

/**
 * @param {string} name
 * @returns {Poll<ServiceLog>}
 */
function readServiceLog(name) {
  const key = path("api", "service-logs", name) + location.search;
  if (task?.key === key && task.serviceLog) return task.serviceLog;
  stopTask();
  const serviceLog = new Poll();
  task = { key, stop: new AbortController(), serviceLog };
  void serviceLog.follow(key, Infinity, task.stop.signal, scheduleDraw);
  return serviceLog;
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
  // A view that loses its data becomes shorter, and so loses its scroll position.
  if (!task?.project) stopTask();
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
