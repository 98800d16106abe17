//! Serves the clients with restricted access.

use std::sync::Arc;

use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header::{CONTENT_LENGTH, TRANSFER_ENCODING};

use super::DockerApi;
use super::access::reduce;
use super::access::view::View;
use crate::error::Result;
use crate::transport::response::{self, check_status, json_line};
use crate::transport::{JsonLines, Request, Response};

pub(crate) async fn route(api: &Arc<DockerApi>, request: Request, view: View) -> Result<Response> {
    let response = check_status(super::route(api, reduce(&request)).await?).await?;
    if !view.is_json() {
        return Ok(response);
    }
    let mut visible = response::empty(response.status());
    visible.headers_mut().clone_from(response.headers());
    for name in [CONTENT_LENGTH, TRANSFER_ENCODING] {
        visible.headers_mut().remove(name);
    }
    let lines = stream::try_unfold(JsonLines::new(response), move |mut lines| async move {
        while let Some(value) = lines.next().await? {
            if let Some(value) = view.apply(value) {
                return Ok(Some((Frame::data(json_line(&value)), lines)));
            }
        }
        Ok(None)
    });
    Ok(visible.map(|_| StreamBody::new(lines).boxed()))
}
