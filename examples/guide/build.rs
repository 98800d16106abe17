use bollard::query_parameters::BuildImageOptionsBuilder;
use bollard::{API_DEFAULT_VERSION, Docker, body_full, errors::Error};
use futures_util::TryStreamExt;

/// Builds a tar archive with a Dockerfile. All nodes can then use the image.
pub async fn build(context: Vec<u8>, image: &str) -> Result<(), Error> {
    let docker = Docker::connect_with_unix("/run/arpanet2/docker.sock", 600, API_DEFAULT_VERSION)?;
    let docker = docker.negotiate_version().await?;
    let options = BuildImageOptionsBuilder::new().t(image).forcerm(true);
    let mut steps = docker.build_image(options.build(), None, Some(body_full(context.into())));
    while let Some(step) = steps.try_next().await? {
        print!("{}", step.stream.unwrap_or_default());
    }
    Ok(())
}
