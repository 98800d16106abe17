use arpanet_core::mock::MockDeployments;
use arpanet_core::{Error, ErrorKind};

#[tokio::test]
async fn requests_failover_and_reports_a_full_disk() {
    let mut mock = MockDeployments::new();
    mock.expect_apply()
        .withf(|spec| spec.failover == Some(true) && spec.replicas == 3)
        .once()
        .returning(|_| Err(Error::new(ErrorKind::Exhausted, "no space")));
    let result = super::deploy(&mock, "web:1", 3).await;
    assert!(result.is_err_and(|error| error.kind() == ErrorKind::Exhausted));
}
