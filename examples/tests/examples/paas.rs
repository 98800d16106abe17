//! The PaaS in the simulation, and with a mock.

use arpanet_core::ErrorKind;
use arpanet_core::deployment::Operation;
use arpanet_core::mock::MockDeployments;
use arpanet_testkit::simulation::{SimulatedCluster, TestImage};
use examples::paas::App;

fn shop() -> App {
    App::parse(include_str!("../../shop.json")).unwrap()
}

#[tokio::test(start_paused = true)]
async fn an_app_runs_with_its_database_and_keeps_the_volume() {
    let images = ["postgres:17", "nginx:1"].map(|name| (name, TestImage::Healthy));
    let cluster = SimulatedCluster::start(3, &images).await;
    let deployments = cluster.deployments("0.2");
    shop().deploy(&*deployments, drop).await.unwrap();
    assert_eq!(cluster.resolve("0.1", "web").await.len(), 3);
    assert_eq!(cluster.resolve("0.1", "db").await.len(), 1);
    assert_eq!(cluster.node("0.3").ingress()[0].port.number(), 8080);

    App::remove(&*deployments, "shop").await.unwrap();
    assert_eq!(deployments.list().await.unwrap(), []);
    assert_eq!(deployments.volumes().await.unwrap()[0].name, "shop_data");
}

#[tokio::test]
async fn a_failed_migration_prevents_the_update() {
    let mut deployments = MockDeployments::new();
    deployments
        .expect_run()
        .once()
        .returning(|_| Ok(Operation::ended(Ok(3))));
    deployments.expect_apply().never();
    let app = App {
        database: None,
        ..shop()
    };
    let error = app.deploy(&deployments, drop).await.unwrap_err();
    assert_eq!(error.to_string(), "the migration has exited with code 3");
}

#[test]
fn a_misspelt_field_is_named() {
    let error =
        App::parse(&include_str!("../../shop.json").replace("replicas", "replica")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidInput);
    assert!(
        error
            .message_with_causes()
            .contains("unknown field `replica`")
    );
}
