use arpanet_core::deployment::{CommandRequest, ImageArchive, ServiceSpec};
use arpanet_core::runtime::ContainerSpec;
use arpanet_core::{Deployments, Result};

/// Deploys the image of a customer, and returns the exit code of its migration.
pub async fn release(api: &dyn Deployments, customer: &str, archive: ImageArchive) -> Result<i32> {
    let image = format!("{customer}.apps.internal/web");
    api.upload_image(&image, archive).await?;
    let web = ServiceSpec::new(format!("{customer}/web"), ContainerSpec::image(image));
    let url = format!("https://{customer}.example.com");
    let web = web.untrusted(true).disk_bytes(1 << 30);
    let web = web.url(url).url_port(8080);

    // The image's entrypoint would get the command as its arguments, and could ignore them.
    let mut migration = CommandRequest::new(&web, ["/app", "migrate"]);
    migration.spec.container.entrypoint = Some(Vec::new());
    let migration = migration.timeout(std::time::Duration::from_secs(600));
    let code = api.run(&migration).await?.finished().await?;
    if code == 0 {
        api.apply(&web).await?.finished().await?;
    }
    Ok(code)
}
