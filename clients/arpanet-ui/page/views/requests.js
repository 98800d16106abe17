// The requests to the URLs of a project: charts of the last hour, and the latest ones.

import { h } from "../dom.js";
import { integer, latency, time } from "../format.js";
import { here, parameter } from "../routes.js";
import { badge, empty, gapList, loaded, longText, muted, section, serviceLink, table } from "../widgets.js";

/** @import { View } from "../dom.js" */
/** @import { Activity, RecentRequests, RequestSummary, ShownRequest } from "../messages.d.ts" */
/** @import { Status } from "../model.js" */
/** @import { Poll } from "../poll.js" */

const CHART_HEIGHT = 40;

/**
 * @param {Poll<Activity>} activity
 * @returns {View}
 */
export function chartSection(activity) {
  return section(
    "The last hour",
    loaded(activity, "The chart", ({ services, gaps }) => [
      gapList(gaps),
      services.map(({ service, minutes }) => minutes?.length && charts(service, minutes)).filter(Boolean),
    ]),
  );
}

/**
 * @param {string} service
 * @param {RequestSummary[]} minutes
 * @returns {View}
 */
function charts(service, minutes) {
  const [requests, errors] = [minutes.map((minute) => minute.requests), minutes.map((minute) => minute.server_errors)];
  const durations = minutes.map((minute) => minute.p95_ms ?? 0);
  const total = (/** @type {number[]} */ values) => integer(values.reduce((sum, value) => sum + value, 0));
  const perMinute = (/** @type {number} */ value) => `${integer(value)}/min`;
  const latest = durations.findLast((value) => value > 0);
  return h(
    "div",
    { key: service, class: "card charts" },
    h("h3", {}, serviceLink(service)),
    chart("Requests", total(requests), "pending", minutes, requests, perMinute),
    chart("Status 5xx", total(errors), "failure", minutes, errors, perMinute),
    chart("95th percentile", latest ? latency(latest) : "–", "pending", minutes, durations, latency),
  );
}

/**
 * @param {string} title
 * @param {string} figure
 * @param {string} level Selects the colour.
 * @param {RequestSummary[]} minutes
 * @param {number[]} values One for each minute.
 * @param {(value: number) => string} format
 * @returns {View}
 */
function chart(title, figure, level, minutes, values, format) {
  const peak = Math.max(...values);
  const bars = values.map((value, index) => {
    // A single error stays visible beside thousands.
    const height = Math.max(1, (CHART_HEIGHT * value) / peak);
    const tip = h("title", {}, `${time(1000 * minutes[index].start)}: ${format(value)}`);
    return value > 0 && h("rect", { x: index + 0.15, y: CHART_HEIGHT - height, width: 0.7, height }, tip);
  });
  const viewBox = `0 0 ${values.length} ${CHART_HEIGHT}`;
  return h(
    "figure",
    { class: level },
    h("figcaption", {}, muted(title), h("b", {}, figure), peak > 0 && muted(`peak ${format(peak)}`)),
    h("svg", { viewBox, preserveAspectRatio: "none", role: "img", "aria-label": `${title} in each minute` }, bars),
    h("p", { class: "muted" }, h("span", {}, `${values.length} min ago`), h("span", {}, "now")),
  );
}

/**
 * @param {Poll<RecentRequests>} recent
 * @returns {View}
 */
export function requestSection(recent) {
  const filter = parameter("status");
  /** @type {(status: string, text: string) => View} */
  const choice = (status, text) => h("a", { href: here({ status }), "aria-current": filter === status }, text);
  const choices = h("span", { class: "switch", role: "group", "aria-label": "Status" }, choice("", "All"), choice("5xx", "5xx"));
  return h(
    "section",
    { key: "requests", class: "requests" },
    h("div", { class: "map-head" }, h("h2", {}, "Recent requests"), h("span", { class: "actions" }, choices)),
    loaded(recent, "The list", ({ requests, gaps }) => [
      gapList(gaps),
      requests.length > 0
        ? requestTable(requests)
        : empty(`No request${filter && ` with the status ${filter}`} has arrived in the last hour.`),
    ]),
  );
}

/**
 * @param {ShownRequest[]} requests The latest one is last.
 * @returns {View}
 */
function requestTable(requests) {
  /** @type {(request: ShownRequest) => Status} */
  const statusOf = ({ status, error }) => ({
    level: status >= 500 ? "failure" : status >= 400 || error ? "off" : "ok",
    label: String(status),
  });
  const items = requests.toReversed().map((request) => ({ request, status: statusOf(request) }));
  return table(["Time", "Status", "Request", "Service", "Duration"], items, ({ request, status }) => [
    request.time,
    time(Date.parse(request.time)),
    badge(status),
    [longText(`${request.method} ${request.host}${request.path}`), request.error && h("p", { class: "reason" }, request.error)],
    serviceLink(request.service),
    latency(request.duration_ms),
  ]);
}
