//! Typed requests between endpoints. [`peer_requests`] declares each one once, for its sender and for its receiver.
//!
//! The form on the wire is that of `docs/contributing/protocols.md`, so nodes of earlier releases send and serve the same requests.

use std::collections::BTreeSet;
use std::marker::PhantomData;

use arpanet_core::conventions::parse_addresses;
use arpanet_core::{AppAddr, NodeAddr};
use hyper::StatusCode;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::response::{self, check_status};
use super::{Body, Engine, Parameters, Request, Response, Verb};
use crate::docker::{ContainerIdBuf, ContainerKeyBuf, ContainerNameBuf};
use crate::error::{Error, Fault, Result};
use crate::model::{Capability, Generation, addresses};

/// Declares requests as `METHOD "path" since CAPABILITY: Name(parameters; body) -> Reply`. The path follows `/arpanet2/`.
///
/// A sender passes `Name::with(…)` to [`Engine::ask`]. The receiver gets the struct `Name` in [`crate::peers`].
macro_rules! peer_requests {
    ($(
        $(#[$doc:meta])*
        $method:ident $path:literal since $since:ident:
        $name:ident($($field:ident: $kind:ty),* $(; $body:ident: $body_kind:ty)?) -> $reply:ty;
    )*) => {$(
        $(#[$doc])*
        pub(crate) struct $name {
            $(pub(crate) $field: $kind,)*
            $(pub(crate) $body: $body_kind,)?
        }

        impl $crate::transport::peer::PeerRequest for $name {
            type Reply = $reply;
            const ROUTE: (&str, &str) = (stringify!($method), concat!("/arpanet2/", $path));

            async fn read(_request: &mut $crate::transport::Request) -> $crate::error::Result<Self> {
                Ok(Self {
                    $($field: $crate::transport::peer::Parameter::read(stringify!($field), _request)?,)*
                    $($body: _request.take_typed().await?,)?
                })
            }
        }

        impl $name {
            pub(crate) fn with($($field: impl Into<$kind>,)* $($body: &$body_kind)?) -> $crate::transport::Call<$reply> {
                let request = $crate::transport::Request::new(hyper::Method::$method, concat!("/arpanet2/", $path));
                $(let request = $crate::transport::peer::Parameter::write($field.into(), stringify!($field), request);)*
                $(let request = request.json($body);)?
                $crate::transport::Call::new(request, $crate::model::Capability::$since, std::marker::PhantomData)
            }
        }
    )*};
}
pub(crate) use peer_requests;

/// A request as its receiver gets it.
pub(crate) trait PeerRequest: Sized {
    type Reply: Reply;
    /// The method and the path.
    const ROUTE: (&str, &str);

    async fn read(request: &mut Request) -> Result<Self>;
}

/// A request as its sender has it.
#[derive(Debug, derive_more::Constructor)]
pub(crate) struct Call<R> {
    pub(super) request: Request,
    since: Capability,
    reply: PhantomData<fn() -> R>,
}

impl Engine {
    /// Sends a request to the node's endpoint. An error gets the name of the node.
    ///
    /// # Errors
    /// [`Fault::Unsupported`] if the node's release lacks the request, which is not sent then.
    pub(crate) async fn ask<R: Reply>(&self, call: Call<R>) -> Result<R> {
        self.require(call.since)?;
        R::read(self, self.call(call.request).await?).await
    }

    /// Same as [`ask`](Self::ask), for a request whose errors already name their node.
    pub(crate) async fn relay<R: Reply>(&self, call: Call<R>) -> Result<R> {
        self.require(call.since)?;
        R::read(self, check_status(self.send(call.request).await?).await?).await
    }

    fn require(&self, capability: Capability) -> Result<()> {
        if self.capability >= capability {
            return Ok(());
        }
        let message = format!("{} has an earlier version of arpanet2", self.name);
        let hint = format!("run arpanet2 upgrade on {}", self.name);
        Err(Error::new(Fault::Unsupported, message).with_hint(hint))
    }
}

/// The result of a request.
pub(crate) trait Reply: Sized {
    fn into_response(self) -> Response;
    fn read(engine: &Engine, response: Response) -> impl Future<Output = Result<Self>> + Send;
}

impl<T: Serialize + DeserializeOwned> Reply for T {
    fn into_response(self) -> Response {
        response::ok(&json!(self))
    }

    async fn read(engine: &Engine, response: Response) -> Result<Self> {
        let value = engine.read_json(response).await?;
        serde_json::from_value(value).map_err(|error| engine.invalid(&error))
    }
}

/// A reply whose body arrives over time.
#[derive(Debug)]
pub(crate) struct Streamed {
    pub(crate) response: Response,
}

impl Reply for Streamed {
    fn into_response(self) -> Response {
        self.response
    }

    async fn read(_: &Engine, response: Response) -> Result<Self> {
        Ok(Self { response })
    }
}

/// Whether a start or a stop has changed its container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Made,
    NotNeeded,
}

impl Reply for Change {
    fn into_response(self) -> Response {
        response::empty(match self {
            Self::Made => StatusCode::NO_CONTENT,
            Self::NotNeeded => StatusCode::NOT_MODIFIED,
        })
    }

    async fn read(engine: &Engine, response: Response) -> Result<Self> {
        let change = match response.status() {
            StatusCode::NOT_MODIFIED => Self::NotNeeded,
            _ => Self::Made,
        };
        engine.read_json(response).await.map(|_| change)
    }
}

/// A part of a request beside its JSON body.
pub(crate) trait Parameter: Sized {
    fn write(self, name: &str, request: Request) -> Request;
    fn read(name: &str, request: &mut Request) -> Result<Self>;
}

/// Implements [`Parameter`] for types that are one value of the query, given the conversions to and from its text.
macro_rules! text_parameters {
    ($($kind:ty: $write:expr, $read:expr;)*) => {$(
        impl Parameter for $kind {
            fn write(self, name: &str, request: Request) -> Request {
                let write: fn(Self) -> String = $write;
                request.param(name, write(self))
            }

            fn read(name: &str, request: &mut Request) -> Result<Self> {
                let read: fn(&str) -> Option<Self> = $read;
                read(request.query.get(name)).ok_or_else(|| Error::invalid(format!("the parameter {name} is invalid")))
            }
        }
    )*};
}

text_parameters! {
    String: |text| text, |text| Some(text.to_owned());
    ContainerIdBuf: |id| id.0, |text| Some(ContainerIdBuf(text.to_owned()));
    ContainerNameBuf: |name| name.0, |text| Some(ContainerNameBuf(text.to_owned()));
    ContainerKeyBuf: |key| key.0, |text| Some(ContainerKeyBuf(text.to_owned()));
    bool: |flag| flag.to_string(), |text| Some(text == "true");
    u64: |number| number.to_string(), |text| text.parse().ok();
    NodeAddr: |node| node.to_string(), |text| text.parse().ok();
    Option<NodeAddr>: |node| node.iter().map(NodeAddr::to_string).collect(), |text| Some(text.parse().ok());
    Verb: |verb| verb.to_string(), |text| serde_json::from_value(text.into()).ok();
    Generation: Generation::to_label, |text| Some(Generation::parse(text).unwrap_or_default());
    Vec<AppAddr>: |list| addresses::to_text(&list), |text| Some(parse_addresses(text).collect());
    BTreeSet<u16>: |ports| json!(ports).to_string(), |text| Some(serde_json::from_str(text).unwrap_or_default());
    Value: |value| value.to_string(), |text| Some(serde_json::from_str(text).unwrap_or_default());
}

impl Parameter for Vec<String> {
    fn write(self, name: &str, mut request: Request) -> Request {
        self.iter()
            .for_each(|item| request.query.append(name, item));
        request
    }

    fn read(name: &str, request: &mut Request) -> Result<Self> {
        Ok(request.query.all(name).map(str::to_owned).collect())
    }
}

impl Parameter for Vec<ContainerIdBuf> {
    fn write(self, name: &str, request: Request) -> Request {
        Vec::from_iter(self.into_iter().map(|id| id.0)).write(name, request)
    }

    fn read(name: &str, request: &mut Request) -> Result<Self> {
        let ids = request.query.all(name).map(str::to_owned);
        Ok(ids.map(ContainerIdBuf).collect())
    }
}

/// The parameters of a client replace the whole query, so they must be the first part of a request.
impl Parameter for Parameters {
    fn write(self, _: &str, request: Request) -> Request {
        request.with_parameters(&self)
    }

    fn read(_: &str, request: &mut Request) -> Result<Self> {
        Ok(request.parameters())
    }
}

impl Parameter for Body {
    fn write(self, _: &str, request: Request) -> Request {
        request.body("application/octet-stream", self)
    }

    fn read(_: &str, request: &mut Request) -> Result<Self> {
        Ok(std::mem::take(&mut request.body))
    }
}
