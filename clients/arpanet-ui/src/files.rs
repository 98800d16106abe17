//! The files of the page, which are part of the program. They contain no data, and need no token.

use axum::Router;
use axum::http::{StatusCode, header};
use axum::response::Html;
use axum::routing::get;

const INDEX: &str = include_str!("../page/index.html");

/// The paths for which `page/main.js` has a view.
const VIEWS: [&str; 17] = [
    "/",
    "/nodes",
    "/nodes/{node}",
    "/containers",
    "/containers/{node}/{name}",
    "/services",
    "/services/{*name}",
    "/projects",
    "/projects/{name}",
    "/logs/{*name}",
    "/networks",
    "/networks/{name}",
    "/ingress",
    "/urls",
    "/backups",
    "/search",
    "/why",
];

macro_rules! files {
    ($($name:literal),* $(,)?) => {
        &[$((concat!("/page/", $name), include_str!(concat!("../page/", $name)))),*]
    };
}

const FILES: &[(&str, &str)] = files![
    "icon.svg",
    "styles/base.css",
    "styles/views.css",
    "api.js",
    "connection.js",
    "dom.js",
    "format.js",
    "logs.js",
    "main.js",
    "model.js",
    "poll.js",
    "problems.js",
    "projects.js",
    "routes.js",
    "search.js",
    "state.js",
    "widgets.js",
    "views/container.js",
    "views/frame.js",
    "views/history.js",
    "views/lists.js",
    "views/log.js",
    "views/map.js",
    "views/network.js",
    "views/node.js",
    "views/overview.js",
    "views/project.js",
    "views/requests.js",
    "views/service.js",
    "views/why.js",
];

pub(crate) fn router() -> Router {
    let views = VIEWS.map(|path| (path, INDEX));
    let all = views.iter().chain(FILES);
    let unknown = (StatusCode::NOT_FOUND, Html(INDEX));
    all.fold(
        Router::new().fallback(unknown),
        |router, &(path, content)| {
            let media_type = match path.rsplit_once('.') {
                Some((_, "js")) => "text/javascript; charset=utf-8",
                Some((_, "css")) => "text/css; charset=utf-8",
                Some((_, "svg")) => "image/svg+xml",
                _ => "text/html; charset=utf-8",
            };
            router.route(path, get(([(header::CONTENT_TYPE, media_type)], content)))
        },
    )
}

#[test]
fn the_files_have_at_most_200_kilobytes() {
    let bytes: usize = FILES.iter().map(|(_, content)| content.len()).sum();
    assert!(bytes + INDEX.len() <= 200_000, "{bytes}");
}
