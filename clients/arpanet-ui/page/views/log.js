// The log of a project or a service, with that of its removed containers.

import { h } from "../dom.js";
import { count, time } from "../format.js";
import { printable } from "../logs.js";
import { parameter, path, servicePath } from "../routes.js";
import { empty, gapList, hint, loaded, muted, tag } from "../widgets.js";

/** @import { Children, View } from "../dom.js" */
/** @import { LogLine, ServiceLog } from "../messages.d.ts" */
/** @import { Poll } from "../poll.js" */

/**
 * @param {string} name A project, or `PROJECT/SERVICE`.
 * @param {Poll<ServiceLog>} log
 * @returns {Children}
 */
export function logView(name, log) {
  const [project, service] = name.split("/");
  const [revision, until] = [parameter("revision"), Number(parameter("until"))];
  const failure = parameter("failed") && ["failed deploy", until > 0 && until < 1e12 && ` at ${time(1000 * (until - 1))}`];
  const trail = [
    h("a", { href: path("projects", project) }, project),
    " / ",
    service && [h("a", { href: servicePath(name) }, service), " /"],
  ];
  const scope = [failure, revision && `revision ${revision}`, parameter("replica")].map(tag);
  return [
    h("p", { class: "trail" }, h("a", { href: "/projects" }, "Projects"), " / ", trail),
    h("div", { class: "title" }, h("h1", {}, `Log of ${name}`), scope),
    loaded(log, "The log", ({ lines, gaps, omitted }) =>
      h(
        "div",
        {},
        gapList(gaps),
        omitted > 0 && gapList([{ message: `the page omits ${count(omitted, "earlier line")}, so a quiet replica can be missing` }]),
        lines.length > 0 ? lineList(lines) : empty("The cluster has no lines of it."),
        hint(`these are the last lines of each replica at ${time(log.receivedAt)}; \`arpanet2 logs ${name} --grep TEXT\` searches all`),
      ),
    ),
  ];
}

/**
 * @param {LogLine[]} lines
 * @returns {View}
 */
function lineList(lines) {
  const rows = lines.map((line) => {
    const source = [line.time && time(Date.parse(line.time)), line.replica, line.revision && `revision ${line.revision}`];
    return h(
      "div",
      { class: line.stream === "stderr" && "stderr" },
      muted(source.filter(Boolean).join(" · ")),
      " ",
      h("span", {}, printable(line)),
    );
  });
  return h("div", { class: "log sourced", tabindex: 0, role: "log", "aria-live": "off", "aria-label": "Log" }, h("div", {}, rows));
}
