//! All operations of the API, each with its method, path, id and summary.

use arpanet_core::Cluster;
use axum::Json;
use axum::extract::{DefaultBodyLimit, FromRef};
use axum::http::Method;

use super::forms::{Plain, Streaming};
use super::handlers::{
    addresses, alerts, backups, cluster, containers, deployments, events, https, images, ingress,
    keys, kv, moves, networks, problems, records, roles, services, status, tokens, why,
};
use super::metrics;
use super::openapi::{self, Routes};
use crate::parts::NodeParts;

const GET: Method = Method::GET;
const POST: Method = Method::POST;
const PUT: Method = Method::PUT;
const PATCH: Method = Method::PATCH;
const DELETE: Method = Method::DELETE;

/// Limit for requests to the key-value store, which can have a lower limit for values.
pub(super) const MAX_VALUE_BYTES: usize = 1024 * 1024;

pub(super) fn all() -> Routes<NodeParts> {
    let sections = [
        cluster(),
        deployments(),
        https(),
        backups(),
        alerts(),
        containers(),
        images(),
        services(),
        networks(),
        records(),
        tokens(),
        key_value(),
    ];
    sections.into_iter().fold(agent(), Routes::merge)
}

#[rustfmt::skip]
fn agent() -> Routes<NodeParts> {
    Routes::new("agent")
        .add(GET, "/v1/ping", "ping", async || Json(()), "Checks whether the agent responds")
        .add(GET, "/v1/openapi.json", "read_openapi", async || Json(openapi::document(&all())), "Returns this description")
        .add(GET, "/v1/status", "read_status", status::read, "Returns the node, its backends, all nodes and all services")
        .add(GET, "/v1/problems", "list_problems", problems::list, "Lists what is wrong with the cluster, the most severe first")
        .add(GET, "/v1/missing-data", "list_missing_data", problems::list_missing_data, "Lists the data that other nodes know of this one, and that its host lacks")
        .add(GET, "/v1/host-problems", "list_host_problems", status::list_host_problems, "Lists conflicts of the host with the cluster, and problems of its routing")
        .add(GET, "/v1/membership-problems", "list_membership_problems", roles::list_problems, "Lists what is wrong with this node's membership, or with its servers")
        .add(GET, "/v1/family-mismatch", "read_family_mismatch", cluster::family_mismatch, "Describes the members that have no address family in common with this node")
        .add(GET, "/v1/why", "diagnose", why::diagnose_path, "Traces the path between two endpoints")
        .add(POST, "/v1/peers", "find_peer", cluster::find_peer, "Looks for unreachable nodes at an underlay address, IP:PORT, for up to 10 s")
        .add(POST, "/v1/system-subnets/{subnet}", "expose", addresses::expose, "Accepts packets to the node's address in a system subnet again")
        .add(DELETE, "/v1/system-subnets/{subnet}", "hide", addresses::hide, "Rejects packets to the node's address in a system subnet, also after restarts")
        .add(POST, "/v1/shutdown", "shut_down", cluster::shut_down, "Ends the agent; the response arrives before it has ended")
        .add(GET, "/metrics", "read_metrics", metrics::render, "Returns metrics in the text format of Prometheus")
}

#[rustfmt::skip]
fn cluster() -> Routes<NodeParts> {
    Routes::new("cluster")
        .add(GET, "/v1/events", "watch_events", events::watch, "Streams the changes of the whole cluster")
        .add(GET, "/v1/quorum", "has_quorum", cluster::has_quorum, "Returns whether more than half of all nodes are alive")
        .add(GET, "/v1/nodes", "list_nodes", cluster::list_nodes, "Lists the members with their labels and resources")
        .add(GET, "/v1/links", "list_links", cluster::list_links, "Asks each live node which others it does not reach over the overlay, for up to 4 s")
        .add(DELETE, "/v1/nodes/{node}", "remove_node", cluster::remove_node, "Removes a lost node, and rotates the cluster key if possible")
        .add(PATCH, "/v1/nodes/{node}/labels", "update_labels", cluster::update_labels, "Sets labels of a running node, removes those that are null, and returns all")
        .add(POST, "/v1/nodes/{node}/drain", "drain_node", cluster::drain, "Removes the services of a node from DNS and ingress")
        .add(DELETE, "/v1/nodes/{node}/drain", "undrain_node", cluster::undrain, "Returns the services of a node to DNS and ingress")
        .add(POST, "/v1/nodes/{node}/promote", "promote", roles::promote, "Makes a client a server")
        .add(POST, "/v1/nodes/{node}/demote", "demote", roles::demote, "Makes a server a client")
        .add(POST, "/v1/nodes/{node}/recover", "confirm_recovery", roles::recover, "Confirms that this client replaces the lost servers")
        .add(POST, "/v1/key", "rotate_key", keys::rotate, "Rotates the cluster key")
        .add(POST, "/v1/password", "change_password", keys::change_password, "Changes the password, revokes all join tokens, and rotates the cluster key")
}

#[rustfmt::skip]
fn deployments() -> Routes<NodeParts> {
    Routes::new("deployments")
        .add_long("/v1/deployments", "apply_service", deployments::apply::<Streaming>, deployments::apply::<Plain>, "Creates, updates or scales a service, and streams the progress and the result; it continues if the client disconnects")
        .add(GET, "/v1/deployments", "list_deployments", deployments::list, "Lists the services of this API and of Compose, with their replicas and versions")
        .add(GET, "/v1/deployments/{project}/{service}", "read_deployment", deployments::get, "Returns the replicas and the version of a service")
        .add(DELETE, "/v1/deployments/{project}/{service}", "remove_deployment", deployments::remove, "Cancels a deploy, removes a service, and keeps its volumes by default; a second call changes nothing")
        .add(GET, "/v1/deployments/{project}/{service}/logs", "read_deployment_logs", deployments::logs, "Streams the output of all replicas and running commands of a service")
        .add(GET, "/v1/deployments/{project}/{service}/logs/{version}", "read_past_logs", deployments::past_logs, "Returns the end of the log of each replica of a past version: `previous` or `failed`")
        .add(GET, "/v1/deployments/{project}/{service}/spec", "read_deployment_spec", deployments::spec, "Returns the spec of the last apply or rollback; services of Compose have none")
        .add(GET, "/v1/deployments/{project}/{service}/history", "list_revisions", deployments::history, "Lists the kept revisions of a service, with the current one first")
        .add_long("/v1/deployments/{project}/{service}/rollback", "roll_back_service", deployments::rollback::<Streaming>, deployments::rollback::<Plain>, "Deploys an earlier revision, and streams the progress and the result; the body is optional, but a second call needs `to`")
        .add_long("/v1/deployments/{project}/{service}/scale", "scale_service", deployments::scale::<Streaming>, deployments::scale::<Plain>, "Gives a service another number of replicas, and streams the progress and the result")
        .add_long("/v1/deployments/{project}/{service}/stop", "stop_service", deployments::stop::<Streaming>, deployments::stop::<Plain>, "Cancels a deploy, stops all replicas and keeps the service, and streams the progress and the result")
        .add_long("/v1/deployments/{project}/{service}/start", "start_service", deployments::start::<Streaming>, deployments::start::<Plain>, "Starts the stopped replicas, and streams the progress and the result")
        .add_long("/v1/deployments/{project}/{service}/restart", "restart_service", deployments::restart::<Streaming>, deployments::restart::<Plain>, "Restarts the replicas one at a time, and streams the progress and the result")
        .add(POST, "/v1/deployments/{project}/{service}/cancel", "cancel_deploy", deployments::cancel, "Rolls back the running deploy of a service, and ends those that wait for it; a second call changes nothing")
        .add(POST, "/v1/deployments/{project}/{service}/exec", "exec_in_replica", deployments::exec, "Runs a command in a running replica, with standard input and optionally a terminal")
        .add(GET, "/v1/deployments/{project}/{service}/usage", "read_usage", deployments::usage, "Measures the processor time, the memory and the disk space of each running container, which takes at least 1 to 2 s")
        .add(GET, "/v1/projects/{project}/logs", "search_project_logs", deployments::search_project_logs, "Searches the logs of all existing and removed containers of a project, and streams the lines and the gaps")
        .add(GET, "/v1/projects/{project}/logs/{service}", "search_service_logs", deployments::search_logs, "Searches the logs of all existing and removed containers of a service, and streams the lines and the gaps")
        .add(GET, "/v1/projects/{project}/usage", "read_project_usage", deployments::project_usage, "Measures all containers, volumes and images of a project")
        .add(GET, "/v1/projects/{project}/requests", "search_project_requests", deployments::search_project_requests, "Searches the requests for the URLs of a project, and streams them with the gaps")
        .add(GET, "/v1/projects/{project}/requests/{service}", "search_service_requests", deployments::search_requests, "Searches the requests for the URLs of a service, and streams them with the gaps")
        .add(GET, "/v1/activity", "read_activity", deployments::activity, "Returns the numbers of recent requests of each service, and optionally its processor time and its memory")
        .add(DELETE, "/v1/projects/{project}", "remove_project", deployments::remove_project, "Removes all services of a project with its images, and keeps its volumes by default; a second call changes nothing")
        .add(GET, "/v1/projects/{project}/history", "list_releases", deployments::releases, "Lists the kept releases of a project and their changes, with the latest one first")
        .add_long("/v1/projects/{project}/rollback", "roll_back_project", deployments::rollback_project::<Streaming>, deployments::rollback_project::<Plain>, "Returns a project to an earlier release, and streams the progress and the result; the body is optional, and migrations are not undone")
        .add(PUT, "/v1/images", "upload_image", deployments::upload_image, "Loads the archive of one image under a name, and returns its id; the names in the archive are ignored")
        .add(GET, "/v1/images", "list_images", deployments::list_images, "Lists the named images of all reachable nodes, with their sizes")
        .add(DELETE, "/v1/images", "remove_image", deployments::remove_image, "Removes an image that no history has from all nodes; a second call changes nothing")
        .add(POST, "/v1/commands/interactive", "run_interactive_command", deployments::run_interactive, "Runs a command once like `/v1/commands`, with standard input and optionally a terminal")
        .add_long("/v1/commands", "run_command", deployments::run, deployments::run_and_wait, "Runs a command once in the image and networks of a service, and streams its output and its exit code")
        .add(GET, "/v1/jobs", "list_jobs", deployments::list_jobs, "Lists the jobs of all services, with their last results and their next times")
        .add_long("/v1/jobs/{project}/{service}/{job}/run", "run_job", deployments::run_job, deployments::run_job_and_wait, "Runs a job now, and streams its output and its exit code; it continues if the client disconnects")
        .add(GET, "/v1/volumes", "list_volumes", deployments::list_volumes, "Lists the named volumes of all nodes, with their sizes")
        .add(DELETE, "/v1/volumes/{name}", "remove_volume", deployments::remove_volume, "Deletes a volume that no container uses; a second call changes nothing")
}

#[rustfmt::skip]
fn https() -> Routes<NodeParts> {
    Routes::new("https")
        .add(GET, "/v1/https", "read_https", https::read, "Lists the URLs of all services with their certificates and errors, and returns the settings")
        .add(PATCH, "/v1/https/settings", "set_https", https::set, "Changes the issuer, the proxy's image or other settings, and returns all")
        .add(POST, "/v1/https/certificates", "add_certificate", https::add_certificate, "Adds your own certificate, or replaces the one with the same names")
        .add(DELETE, "/v1/https/certificates/{name}", "remove_certificate", https::remove_certificate, "Removes the added certificates that list a name")
        .add(POST, "/v1/https/retry", "retry_certificates", https::retry, "Repeats the failed orders of certificates as soon as the issuer's limits allow that")
}

#[rustfmt::skip]
fn backups() -> Routes<NodeParts> {
    Routes::new("backups")
        .add(GET, "/v1/backups", "read_backups", backups::read, "Lists the backups of all services with their errors, and returns the settings")
        .add(PATCH, "/v1/backups/settings", "set_backups", backups::set, "Tries another repository or image, and then stores it")
        .add(POST, "/v1/backups/password", "read_backup_password", backups::password, "Returns the password of the backups; the name of the service can be empty")
        .add(POST, "/v1/backups/create", "create_backup", backups::create, "Backs a service up now, or all services of a project at one moment")
        .add(POST, "/v1/backups/restore", "restore_backup", backups::restore, "Backs the present data of a service or a project up, replaces it by a backup, and starts the services")
        .add(POST, "/v1/backups/recover", "recover_node", backups::recover, "Restores the data that was on a forgotten node, and starts the services that have lost containers with it")
        .add(POST, "/v1/backups/hand-over", "hand_over_backups", backups::hand_over, "Moves the repositories of a node to other nodes")
        .add(POST, "/v1/backups/decline", "decline_restore", backups::decline, "Lets a service start without its data that was on a forgotten node, also one without backups")
        .add(POST, "/v1/backups/check", "check_backups", backups::check, "Reads the whole latest repository of a service, and returns its backups with any damage")
        .add(POST, "/v1/backups/remove", "remove_backups", backups::remove, "Deletes all backups of a service")
}

#[rustfmt::skip]
fn alerts() -> Routes<NodeParts> {
    Routes::new("alerts")
        .add(GET, "/v1/alerts", "list_alerts", alerts::list, "Lists the receivers of alerts, without their URLs")
        .add(POST, "/v1/alerts", "add_alert", alerts::add, "Adds a receiver, or replaces the one with the same name or URL")
        .add(DELETE, "/v1/alerts/{name}", "remove_alert", alerts::remove, "Removes a receiver")
        .add(POST, "/v1/alerts/{name}/test", "test_alert", alerts::test, "Sends one message from this node, and returns the receiver's response")
}

#[rustfmt::skip]
fn containers() -> Routes<NodeParts> {
    Routes::new("containers")
        .add(GET, "/v1/cluster/containers", "list_cluster_containers", containers::list_all, "Lists the containers of all nodes, and the nodes that do not respond")
        .add_long("/v1/moves", "move_containers", moves::run, moves::run_and_wait, "Moves containers of the cluster endpoint to other nodes, and streams the plan and the progress")
        .add(GET, "/v1/volumes/{name}/archive", "export_volume", moves::export_volume, "Streams the files of a volume of any node as a consistent tar archive, for which its writers are paused")
        .add(PUT, "/v1/volumes/{name}/archive", "import_volume", moves::import_volume, "Fills a new or existing volume from a tar archive in one step, and returns the name of its node")
        .add_for_any_node(GET, "/containers", "list_containers", containers::list, "Lists the containers, without the values of environment variables")
        .add_for_any_node(POST, "/containers", "run_container", containers::run, "Starts a container, or returns the running one with this name and spec")
        .add_for_any_node(GET, "/containers/{name}", "inspect_container", containers::inspect, "Returns a container, without the values of environment variables")
        .add_for_any_node(DELETE, "/containers/{name}", "remove_container", containers::remove, "Removes a container, and kills it if it is running")
        .add_for_any_node(POST, "/containers/{name}/stop", "stop_container", containers::stop, "Stops a container, and returns its exit code")
        .add_for_any_node(POST, "/containers/{name}/drain", "drain_container", containers::drain, "Removes a container from DNS and ingress, until it is removed or its agent restarts")
        .add_for_any_node(GET, "/containers/{name}/logs", "read_logs", containers::logs, "Reads the output of a container")
        .add_for_any_node(POST, "/containers/{name}/exec", "exec_command", containers::exec, "Runs a command in a container")
        .add_for_any_node(POST, "/containers/{name}/addresses", "attach_address", addresses::attach, "Adds an address, or any free one of a network, to a container")
        .add_for_any_node(DELETE, "/containers/{name}/addresses/{ip}", "detach_address", addresses::detach, "Removes an address from a container")
}

#[rustfmt::skip]
pub(super) fn images<S: Clone + Send + Sync + 'static>() -> Routes<S> where Cluster: FromRef<S> {
    Routes::new("containers")
        .add_for_any_node(POST, "/images/pull", "pull_image", images::pull, "Pulls an image, until the client disconnects")
        .add_for_any_node(POST, "/images/pull/wait", "pull_image_and_wait", images::pull_and_wait, openapi::PLAIN_SUMMARY)
}

#[rustfmt::skip]
fn services() -> Routes<NodeParts> {
    Routes::new("services")
        .add(GET, "/v1/services", "list_services", services::list, "Lists services with all instances, healthy or not")
        .add(GET, "/v1/applications", "list_applications", problems::list_applications, "Returns the services of all Docker engines with their containers, and the data of each node")
        .add(GET, "/v1/summary", "summarize_services", services::summarize, "Counts the instances of each service")
        .add(GET, "/v1/ingress", "list_ingress", ingress::list, "Lists the ports that all nodes forward, with their instances and problems")
        .add(GET, "/v1/resolve", "resolve_name", services::resolve, "Returns the addresses that DNS returns")
        .add(POST, "/v1/instances", "register_instance", services::register, "Registers an instance, which persists across restarts, and returns its id")
        .add(DELETE, "/v1/instances/{id}", "deregister_instance", services::deregister, "Removes a registered instance")
}

#[rustfmt::skip]
fn networks() -> Routes<NodeParts> {
    Routes::new("networks")
        .add(GET, "/v1/networks", "list_networks", networks::list, "Lists the networks with their ids, settings and problems")
        .add(POST, "/v1/networks", "create_network", networks::create, "Creates a network, and waits until the engine of this host has it; a second call changes nothing")
        .add(DELETE, "/v1/networks/{name}", "remove_network", networks::remove, "Removes a network, unless a container runs in it; a second call changes nothing")
}

#[rustfmt::skip]
fn records() -> Routes<NodeParts> {
    Routes::new("records")
        .add(GET, "/v1/records", "list_records", records::list, "Returns the records of applications, which all nodes store")
        .add(PUT, "/v1/records", "put_record", records::put, "Creates or replaces one of at most 256 records; the last writer wins")
        .add(DELETE, "/v1/records", "delete_record", records::delete, "Deletes a record; a second call changes nothing")
}

#[rustfmt::skip]
fn tokens() -> Routes<NodeParts> {
    Routes::new("tokens")
        .add(GET, "/v1/tokens", "list_tokens", tokens::list, "Lists the join tokens, without their secrets")
        .add(POST, "/v1/tokens", "create_token", tokens::create, "Creates a join token; works on a server")
        .add(DELETE, "/v1/tokens/{id}", "revoke_token", tokens::revoke, "Revokes a join token")
}

#[rustfmt::skip]
pub(super) fn key_value<S: Clone + Send + Sync + 'static>() -> Routes<S> where Cluster: FromRef<S> {
    let mut routes = Routes::new("kv")
        .add(GET, "/v1/kv", "list_keys", kv::list, "Lists keys")
        .add(GET, "/v1/kv/entry", "read_value", kv::read, "Reads a value")
        .add(PUT, "/v1/kv/entry", "write_value", kv::write, "Stores a value of up to 512 KiB, and returns its revision")
        .add(DELETE, "/v1/kv/entry", "delete_value", kv::remove, "Deletes a value")
        .add(GET, "/v1/kv/watch", "watch_keys", kv::watch, "Streams changes, beginning with all entries")
        .add(POST, "/v1/kv/lock", "hold_lock", kv::lock, "Acquires a lock, and holds it until the client disconnects");
    routes.router = routes.router.layer(DefaultBodyLimit::max(MAX_VALUE_BYTES));
    routes
}
