//! Lets a Caddy of its own try settings and certificates before the cluster stores them. Caddy refuses a whole configuration for one wrong value.

use std::time::Duration;

use arpanet_client::https::HttpsSettings;
use arpanet_core::deployment::CommandRequest;
use arpanet_core::{Error, Result};

use super::listener_ids::ListenerIds;
use super::{config, error_of, refused_certificate};
use crate::certificate::Certificate;
use crate::context::Context;
use crate::error::invalid;
use crate::state::State;
use crate::{command, proxy, settings};

const TIMEOUT: Duration = Duration::from_secs(60);

/// # Errors
/// [`InvalidInput`](arpanet_core::ErrorKind::InvalidInput) if Caddy refuses an input, and the errors of the service API if it cannot run.
/// `hint_for` returns the hint for a refused certificate.
pub(crate) async fn validate(
    context: &Context,
    settings: &HttpsSettings,
    certificates: &[&Certificate],
    hint_for: impl Fn(&Certificate) -> String,
) -> Result<()> {
    let state = State {
        settings: settings.clone(),
        ..State::default()
    };
    let config = config::with_certificates(&state, &[], certificates, &mut ListenerIds::default())?;
    let mut spec = proxy::base_spec(settings);
    spec.name.push_str("-check");
    let request = CommandRequest::new(&spec, ["validate", "--config", "-"]).timeout(TIMEOUT);
    let result = command::run(context, &request, config.into(), None).await;
    let (code, output) = result.map_err(|error| proxy::explain(error, &spec))?;
    if code == 0 {
        return Ok(());
    }
    let (error, image) = (error_of(&output), settings::image(settings));
    if let Some((index, cause)) = refused_certificate(error)
        && let Some(certificate) = certificates.get(index)
    {
        let names = Error::sanitize(&certificate.names.join(", "));
        let message = format!("{image} refuses the certificate for {names}: {cause}");
        return Err(invalid(message, &hint_for(certificate)));
    }
    let cause = Error::sanitize(error);
    let message = format!("{image} refuses the proxy's configuration: {cause}");
    Err(invalid(message, proxy::IMAGE_HINT))
}
