// The parts around each view: navigation, search, and the state of the connection.

import { h } from "../dom.js";
import { integer, time } from "../format.js";
import { parameter, segments, withQuery } from "../routes.js";
import { badge, hint, icon } from "../widgets.js";
import { LISTS, LIST_NAMES } from "./lists.js";

/** @import { Connection } from "../connection.js" */
/** @import { Child, Children, View } from "../dom.js" */
/** @import { Status } from "../model.js" */
/** @import { Matches } from "../search.js" */

/**
 * @param {Connection} connection
 * @param {Matches | undefined} matches
 * @param {number} problemCount
 * @param {Children | undefined} view
 * @returns {Children}
 */
export function frame(connection, matches, problemCount, view) {
  const { isLive, error, state } = connection;
  /** @type {Status} */
  const status = isLive
    ? { level: "ok", label: "Live" }
    : error
      ? { level: "failure", label: "Offline" }
      : { level: "pending", label: "Connecting" };
  const searchField = h("input", {
    id: "search",
    type: "search",
    value: parameter("q"),
    placeholder: "Search",
    "aria-label": "Search",
    "aria-keyshortcuts": "/",
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: "false",
  });
  return [
    h("a", { key: "skip", class: "skip", href: "#main" }, "Skip to the content"),
    h(
      "header",
      { class: "top" },
      h(
        "div",
        { class: "bar" },
        h("a", { class: "brand", href: "/" }, h("img", { src: "/page/icon.svg", alt: "" }), "arpanet2"),
        state?.details && h("span", { class: "source muted" }, `seen from ${state.details.node.name}`),
        matches && h("div", { key: "search", class: "search", role: "search" }, searchField, h("kbd", { "aria-hidden": true }, "/")),
        h("span", { key: "status", class: "connection" }, badge(status)),
      ),
      matches && tabs(matches, isLive ? problemCount : 0),
    ),
    view && error && outage(connection),
    h("main", { id: "main", tabindex: -1, class: view && !isLive && "stale" }, view ?? withoutData(connection)),
  ];
}

/**
 * @param {Matches} matches
 * @param {number} problemCount
 * @returns {View}
 */
function tabs(matches, problemCount) {
  /** @type {(name: string, q: string, ...content: Children) => View} */
  const tab = (name, q, ...content) =>
    h("a", { href: withQuery(`/${name}`, { q }), "aria-current": segments()[0] === name && "page" }, content);
  const counted = parameter("q") ? matches : { ...matches, services: matches.services.filter((it) => !it.isBuiltIn) };
  return h(
    "nav",
    { "aria-label": "Views" },
    tab(
      "",
      "",
      "Overview",
      problemCount > 0 && h("span", { class: "count alarm", title: "Problems" }, icon("warning"), integer(problemCount)),
    ),
    LIST_NAMES.map((name) => tab(name, parameter("q"), LISTS[name].title, h("span", { class: "count" }, integer(counted[name].length)))),
    tab("why", "", "Why"),
  );
}

/**
 * @param {Connection} connection
 * @returns {View}
 */
function outage({ error, currentAt }) {
  const title = h("h2", {}, `The connection is lost. This is the state of ${time(currentAt)}, and it can be wrong now.`);
  const body = h("div", {}, title, h("p", {}, `Cause: ${error?.message}. The page connects again by itself.`), hint(error?.hint));
  return h("div", { key: "outage", class: "outage", role: "alert" }, h("div", {}, icon("failure"), body));
}

/**
 * @param {Connection} connection
 * @returns {Child}
 */
function withoutData({ error }) {
  if (!error) return h("div", { class: "notice" }, icon("pending"), h("h1", {}, "Loading the cluster…"));
  const needsToken = error.kind === "unauthenticated";
  return h(
    "div",
    { class: "notice", role: "alert" },
    icon(needsToken ? "warning" : "failure"),
    h("h1", {}, needsToken ? "This page needs its token" : "No connection to the cluster"),
    h("p", {}, needsToken ? "Each start of arpanet2 ui has a new one." : error.message),
    hint(error.hint),
  );
}
