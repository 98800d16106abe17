use arpanet_client::NodeClient;
use arpanet_core::deployment::ServiceSpec;
use arpanet_core::runtime::{Check, ContainerSpec, LogOptions};
use arpanet_core::{Deployments, Result};
use futures_util::TryStreamExt;

#[tokio::main]
async fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let Err(error) = run(&Vec::from_iter(args.iter().map(String::as_str))).await {
        eprintln!("{}: {}", error.kind(), error.message_with_causes());
        error.hint().inspect(|hint| eprintln!("hint: {hint}"));
        std::process::exit(1);
    }
}

async fn run(args: &[&str]) -> Result<()> {
    let deployments = NodeClient::new("/run/arpanet2/agent.sock")?.deployments();
    match args {
        ["deploy", image, replicas] if let Ok(replicas) = replicas.parse() => {
            deploy(&*deployments, image, replicas).await?;
        }
        ["status"] => {
            for one in deployments.get("shop/web").await?.replicas {
                println!("{} {} {} {}", one.name, one.node, one.image, one.state);
            }
        }
        ["logs"] => {
            let options = LogOptions::all().tail(10).follow();
            let mut lines = deployments.logs("shop/web", options).await?;
            while let Some(line) = lines.try_next().await? {
                println!("{line}");
            }
        }
        ["remove"] => println!("{:?}", deployments.remove("shop/web", false).await?),
        _ => eprintln!("usage: my-paas deploy IMAGE REPLICAS | status | logs | remove"),
    }
    Ok(())
}

/// Creates, updates or scales the service, and returns when all its replicas serve.
async fn deploy(deployments: &dyn Deployments, image: &str, replicas: u32) -> Result<()> {
    let container = ContainerSpec::image(image)
        .ingress("8080:80".parse()?)
        .check(Check::new("http:/".parse()?));
    let web = ServiceSpec::new("shop/web", container).replicas(replicas);
    let mut operation = deployments.apply(&web.failover(true)).await?;
    while let Some(event) = operation.next().await {
        println!("{event}");
    }
    for warning in operation.finished().await?.warnings {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod unit_tests;
