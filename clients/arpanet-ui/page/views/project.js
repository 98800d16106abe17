// One project: its services, deploys, requests, URLs, jobs and backups.

import { h } from "../dom.js";
import { time } from "../format.js";
import { logPath } from "../routes.js";
import { badge, button, hint, itemHeader, loaded, mono, muted, section, serviceLink, table } from "../widgets.js";
import { failureTable, releaseTable } from "./history.js";
import { backupTable, serviceTable, urlTable } from "./lists.js";
import { chartSection, requestSection } from "./requests.js";

/** @import { Children, View } from "../dom.js" */
/** @import { Activity, RecentRequests, Release } from "../messages.d.ts" */
/** @import { Job, Model } from "../model.js" */
/** @import { Poll } from "../poll.js" */
/** @import { Problem } from "../problems.js" */
/** @import { Project } from "../projects.js" */
/** @typedef {{ releases: Poll<Release[]>, activity: Poll<Activity>, requests: Poll<RecentRequests> }} ProjectData */

/**
 * @param {Project} project
 * @param {ProjectData} data
 * @param {Model} model
 * @param {Problem[]} problems
 * @returns {Children}
 */
export function projectView(project, { releases, activity, requests }, model, problems) {
  const { name, services, urls, jobs, backups } = project;
  const failures = releases.value && failureTable(releases.value, model);
  const next = `\`arpanet2 rollback ${name} --dry-run\` prints the plan for a return to the previous release`;
  return [
    itemHeader(["Projects", "/projects"], project, problems, button(logPath(name, {}), "Log")),
    section("Services", serviceTable(services, model)),
    failures && section("Failed deploys", failures),
    urls.length > 0 && [chartSection(activity), section("URLs", urlTable(urls))],
    section(
      "Releases",
      loaded(releases, "The history", (list) => [releaseTable(list, model), list.length > 1 && hint(next)]),
    ),
    jobs.length > 0 && section("Jobs", jobTable(jobs)),
    backups.length > 0 && section("Backups", backupTable(backups, model)),
    urls.length > 0 && requestSection(requests),
  ];
}

/** @type {(jobs: Job[]) => View} */
const jobTable = (jobs) =>
  table(["Job", "Last result", "Service", "Schedule", "Last run", "Next run"], jobs, (job) => {
    const run = job.running ?? job.last;
    const cause = job.missed?.is_open ? job.missed.cause : job.last?.cause;
    const log = run && h("a", { class: "log-link", href: logPath(job.service, { replica: run.container }) }, "Log");
    return [
      `${job.service}/${job.name}`,
      job.name,
      [badge(job.status), cause && h("p", { class: "reason" }, cause)],
      serviceLink(job.service),
      [mono(job.schedule), " ", muted(job.timezone)],
      run && [job.running && "running since ", time(1000 * run.started), " ", log],
      job.next ? time(1000 * job.next) : muted("None while the service is stopped"),
    ];
  });
