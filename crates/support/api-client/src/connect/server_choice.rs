//! Chooses the server for a new connection: the first of the cluster's that connects and passes the failover's check.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use http::Uri;
use tower::BoxError;

use super::connection::{Connection, Driver};
use super::connector::Connector;
use crate::failover::{API_SERVER_NAME, Failover, Target};

/// The head start of each server over the next one.
const ATTEMPT_DELAY: Duration = Duration::from_millis(500);
/// Longer than a request can wait in the server's queues.
const CHECK_TIMEOUT: Duration = Duration::from_secs(20);

/// Connects to `server`, or to another one that the connector's failover knows.
pub(super) async fn connect(
    connector: &Connector,
    server: &Uri,
) -> Result<(Arc<Connection>, Driver), BoxError> {
    let Some(failover) = &connector.failover else {
        return Connection::start(connector.clone().open(server).await?.0).await;
    };

    let attempts = (0_u32..).zip(failover.targets()).map(|(position, target)| {
        let attempt = async move {
            tokio::time::sleep(ATTEMPT_DELAY * position).await;
            connect_to(target, connector.clone(), server, failover).await
        };
        attempt.boxed()
    });
    Ok(futures::future::select_ok(attempts).await?.0)
}

/// Connects to one server, and makes it the current one.
async fn connect_to(
    target: Target,
    mut connector: Connector,
    server: &Uri,
    failover: &Failover,
) -> Result<(Arc<Connection>, Driver), BoxError> {
    let mut url = server.clone();
    if let Some(address) = target {
        connector.server_name = Some(API_SERVER_NAME.to_owned());
        url = format!("https://{address}").parse()?;
    }
    let (stream, socket) = connector.open(&url).await?;
    let (connection, mut driver) = Connection::start(stream).await?;

    if let Some(check) = failover.check() {
        let getting = tokio::time::timeout(CHECK_TIMEOUT, connection.get(server, check.path()).boxed());
        tokio::select! {
            response = getting => check.check(response??)?,
            closed = &mut driver => {
                closed?;
                return Err("the server closed the connection".into());
            }
        }
    }

    let Some(socket) = socket else { return Ok((connection, driver)) };
    failover.record_connection(target, &socket);

    // The failover has only a weak handle, so this one lasts as long as the connection.
    let driver = async move {
        let _socket = socket;
        driver.await
    };
    Ok((connection, driver.boxed()))
}
