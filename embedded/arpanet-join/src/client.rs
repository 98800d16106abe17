//! Client side of a join.

use std::net::SocketAddr;
use std::time::Duration;

use arpanet_core::admission::{JoinToken, Membership, NodeInfo, Password, Seed};
use arpanet_core::roster::ClusterId;
use arpanet_core::{ErrorKind, Result};
use arpanet_util::dual_stack;
use subtle::ConstantTimeEq;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout, timeout_at};

use crate::error::{self, JoinError};
use crate::sealed_messages::{
    MAX_RESPONSE_BYTES, SOFTWARE_VERSION, SealedRequest, SealedResponse, SignedIdentity,
};
use crate::session::{JoinSide, SessionKeys, Transcript, start_pake};
use crate::token::{TokenKey, pake_secret};
use crate::wire::{
    HelloResponse, JoinHello, MAX_CLEAR_FRAME_BYTES, PROTOCOL_VERSION, PakeOffer, PasswordProof,
    ProofResponse, decode, encode, encode_preamble, read_frame, read_preamble, write_frame,
};
use crate::{JoinConfig, NodeIdentity, PasswordHash, password_hash};

/// Parameters of a join or a withdrawal.
#[derive(Debug)]
pub(crate) struct AdmissionRequest<'a> {
    pub(crate) password: &'a Password,
    pub(crate) node: &'a NodeInfo,
    pub(crate) identity: &'a NodeIdentity,
    pub(crate) udp_port: u16,
    pub(crate) replace: bool,
    /// Whether to withdraw an earlier admission.
    pub(crate) withdraw: bool,
    pub(crate) seed: Seed,
}

/// The seed's response to an authenticated request, and the results of the handshake.
struct CompletedExchange {
    response: SealedResponse,
    keys: SessionKeys,
    cluster: ClusterId,
    /// `None` in a join with a token.
    password_hash: Option<PasswordHash>,
}

/// Requests admission from the seed. Returns the membership, and for a server the password hash.
pub(crate) async fn join(
    config: &JoinConfig,
    request: &AdmissionRequest<'_>,
) -> Result<(Membership, Option<PasswordHash>)> {
    let seed = request.seed;
    let exchange = send_request(config, request).await?;
    let grant = exchange.response.into_admitted();
    let grant = grant.map_err(|error| error::to_error(seed, error))?;

    let (node, public_key) = (request.node.clone(), request.identity.public());
    let seed_key = grant.identity.verify(JoinSide::Seed, &exchange.keys);
    let roster_key = |node| grant.roster.holder(node).map(|entry| entry.public_key);
    if seed_key.is_none() || roster_key(seed.node) != seed_key {
        let problem = "its identity differs from the roster";
        return Err(error::invalid_admission(seed, problem));
    }
    if roster_key(node.node) != Some(public_key) {
        let problem = "its roster has another node at this address";
        return Err(error::invalid_admission(seed, problem));
    }
    let password_hash = exchange.password_hash.or(grant.password_hash);
    let password_hash = password_hash.filter(|_| node.role.admits());
    if node.role.admits() && password_hash.is_none() {
        return Err(error::invalid_admission(seed, "it sent no password hash"));
    }
    let membership = Membership::new(node, public_key, exchange.cluster, grant.key, grant.roster);
    Ok((membership, password_hash))
}

/// Withdraws an admission. Returns whether the seed has received anything from this node over discovery.
pub(crate) async fn withdraw(config: &JoinConfig, request: &AdmissionRequest<'_>) -> Result<bool> {
    let response = send_request(config, request).await?.response;
    response
        .into_withdrawn()
        .map_err(|error| error::to_error(request.seed, error))
}

/// Sends a request with the normalized password, and then with the given one: a cluster can have a password that is not normalized.
async fn send_request(
    config: &JoinConfig,
    request: &AdmissionRequest<'_>,
) -> Result<CompletedExchange> {
    if request.password.token_role().is_none()
        && let Some(password) = &password_hash::normalize_password(request.password)
        && password.expose() != request.password.expose()
    {
        let normalized = AdmissionRequest {
            password,
            ..*request
        };
        match send_once(config, &normalized).await {
            Err(error) if error.kind() == ErrorKind::Unauthenticated => {}
            result => return result,
        }
    }
    let result = send_once(config, request).await;
    // A password can begin like a token, so this check must follow its rejection.
    if matches!(&result, Err(error) if error.kind() == ErrorKind::Unauthenticated) {
        JoinToken::check_not_damaged(request.password)?;
    }
    result
}

async fn send_once(
    config: &JoinConfig,
    request: &AdmissionRequest<'_>,
) -> Result<CompletedExchange> {
    let seed = request.seed;
    let deadline = Instant::now() + config.timeout;
    let connect = connect(seed.endpoint);
    let mut stream = timeout_at(deadline, timeout(config.connect_timeout, connect))
        .await
        .and_then(|result| result)
        .map_err(|_| error::connect_timeout(seed, config.connect_timeout))?
        .map_err(|source| error::connect_failed(seed, source))?;
    // Each message waits for the response to the previous one, so Nagle's algorithm would only add delay.
    let _ = stream.set_nodelay(true);
    timeout_at(deadline, run_protocol(&mut stream, request))
        .await
        .map_err(|_| error::no_response(seed, config.timeout))?
        .map_err(|error| error::to_error(seed, error))
}

/// Connects from a stable address, because the seed puts the source address into the roster.
pub(crate) async fn connect(endpoint: SocketAddr) -> std::io::Result<TcpStream> {
    let socket = dual_stack::open_socket(endpoint, socket2::Type::STREAM)?;
    socket.set_nonblocking(true)?;
    TcpSocket::from_std_stream(socket.into())
        .connect(endpoint)
        .await
}

async fn run_protocol(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    request: &AdmissionRequest<'_>,
) -> Result<CompletedExchange, JoinError> {
    let seed = request.seed;
    let mut transcript = Transcript::default();

    let preamble = encode_preamble(PROTOCOL_VERSION);
    stream.write_all(&preamble).await?;
    let seed_version = read_preamble(stream).await?;
    if !PROTOCOL_VERSION.is_compatible_with(seed_version) {
        return Err(JoinError::IncompatibleVersion(seed_version));
    }
    transcript.add(&preamble);
    transcript.add(&encode_preamble(seed_version));

    let token = JoinToken::from_password(request.password).map(|token| TokenKey::new(&token));
    let verifier = token.as_ref().map(TokenKey::verifier);
    let hello = encode(&JoinHello {
        node: request.node.node,
        seed: seed.node,
        token: verifier.as_ref().map(|verifier| verifier.id.clone()),
    })?;
    write_frame(stream, &hello).await?;
    transcript.add(&hello);
    let response = read_frame(stream, MAX_CLEAR_FRAME_BYTES).await?;
    transcript.add(&response);
    let mut password_hash = None;
    let (cluster, seed_message, secret) = match decode(&response)? {
        HelloResponse::TokenOffer { cluster, pake } => {
            let verifier = verifier.ok_or(JoinError::InvalidPakeMessage)?;
            (cluster, pake, pake_secret(&verifier.public_key))
        }
        HelloResponse::UnknownToken => return Err(error::unknown_token(seed).into()),
        HelloResponse::Offer(_) if token.is_some() => {
            return Err(error::seed_without_tokens(seed).into());
        }
        HelloResponse::Offer(offer) if offer.node == seed.node => {
            let hash = password_hash::hash_password(request.password, offer.kdf, Some(offer.salt))
                .await
                .map_err(|source| error::invalid_kdf_params(seed, source))?;
            let secret = password_hash.insert(hash).hash().clone();
            (offer.cluster, offer.pake, secret)
        }
        HelloResponse::Offer(PakeOffer { node, .. }) | HelloResponse::WrongNode { node } => {
            return Err(error::wrong_node(seed, node).into());
        }
        HelloResponse::NotAdmitting { node, .. } if node != seed.node => {
            return Err(error::wrong_node(seed, node).into());
        }
        HelloResponse::NotAdmitting {
            needs_password: true,
            ..
        } => return Err(error::seed_without_password(seed).into()),
        HelloResponse::NotAdmitting { servers, .. } => {
            return Err(error::not_admitting(seed, &servers).into());
        }
    };

    let (pake, message) = start_pake(JoinSide::Joiner, &secret, request.node.node, seed.node);
    transcript.add(&message);
    let keys = SessionKeys::agree(pake, &seed_message, transcript)?;
    let proof = PasswordProof {
        pake: message,
        confirmation: *keys.confirmation(JoinSide::Joiner),
    };
    write_frame(stream, &encode(&proof)?).await?;
    let confirmation = match decode(&read_frame(stream, MAX_CLEAR_FRAME_BYTES).await?)? {
        ProofResponse::Accepted { confirmation } => confirmation,
        ProofResponse::WrongPassword => return Err(JoinError::WrongPassword),
        ProofResponse::RateLimited { retry_after_ms } => {
            let retry_after = Duration::from_millis(retry_after_ms);
            return Err(error::too_many_guesses(seed, retry_after).into());
        }
    };
    if !bool::from(confirmation.ct_eq(keys.confirmation(JoinSide::Seed).as_ref())) {
        return Err(error::unauthenticated_seed(seed).into());
    }

    let mut channel = keys.channel(JoinSide::Joiner);
    let sealed_request = SealedRequest {
        info: request.node.clone(),
        identity: SignedIdentity::new(request.identity, JoinSide::Joiner, &keys),
        udp_port: request.udp_port,
        replace: request.replace,
        withdraw: request.withdraw,
        software_version: SOFTWARE_VERSION.to_owned(),
        token_signature: token.map(|token| token.sign(&keys)).unwrap_or_default(),
    };
    channel.send(stream, &encode(&sealed_request)?).await?;
    Ok(CompletedExchange {
        response: decode(&channel.receive(stream, MAX_RESPONSE_BYTES).await?)?,
        keys,
        cluster,
        password_hash,
    })
}
