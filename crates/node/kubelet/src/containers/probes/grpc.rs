//! `grpc.health.v1.Health/Check`, the one call that a gRPC probe makes. It is sent over plain HTTP/2.

use std::time::Duration;

use anyhow::anyhow;
use api_machinery::go_text::join_host_port;
use bytes::{BufMut, Bytes, BytesMut};
use http::{Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use prost::Message as _;
use tokio::net::TcpStream;

use super::{Outcome, describe_io_error};

const METHOD: &str = "/grpc.health.v1.Health/Check";
/// The response has only a few bytes.
const MAX_RESPONSE_BYTES: usize = 4 << 10;
/// gRPC's code for a method that a server does not have.
const UNIMPLEMENTED: &str = "12";
/// A service's state, by its number on the wire.
const SERVING_STATUSES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];
/// gRPC puts a compression flag and a 32-bit length before each message.
const FRAME_HEADER_BYTES: usize = 5;

#[derive(prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Checks a service once. An empty name checks the whole server.
pub(super) async fn check_health(host: &str, port: u16, service: &str, timeout: Duration) -> Outcome {
    let address = join_host_port(host, port);
    let requesting = async {
        let stream = TcpStream::connect(&address).await.map_err(|error| {
            let reason = describe_io_error(&error);
            anyhow!("error: failed to connect service at {address:?}: dial tcp {address}: connect: {reason}")
        })?;
        send_request(stream, &address, service).await
    };

    match tokio::time::timeout(timeout, requesting).await {
        Ok(Ok("SERVING")) => Outcome::Success,
        Ok(Ok(state)) => Outcome::Failure(format!("service unhealthy (responded with {state:?})")),
        Ok(Err(error)) => Outcome::Failure(error.to_string()),
        Err(_) => {
            Outcome::Failure(format!("timeout: health rpc did not complete within {}s", timeout.as_secs()))
        }
    }
}

fn rpc_failure(cause: &dyn std::fmt::Display) -> anyhow::Error {
    anyhow!("error: health rpc probe failed: {cause}")
}

async fn send_request(stream: TcpStream, address: &str, service: &str) -> anyhow::Result<&'static str> {
    let (mut sender, driver) =
        super::http::http2_handshake(Box::new(stream)).await.map_err(|error| rpc_failure(&error))?;

    let request = Request::post(format!("http://{address}{METHOD}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .header("user-agent", "kube-probe/1.37")
        .body(Full::new(encode_request(service)))
        .map_err(|error| rpc_failure(&error))?;

    let response = async {
        let response = sender.send_request(request).await.map_err(|error| rpc_failure(&error))?;
        read_serving_status(response).await
    };

    tokio::select! {
        response = response => response,
        never = driver => match never {},
    }
}

async fn read_serving_status(response: Response<Incoming>) -> anyhow::Result<&'static str> {
    let (parts, body) = response.into_parts();
    let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|error| rpc_failure(&error))?;

    // A server that rejects the call at once sends its status in the headers.
    let trailers = body.trailers().cloned().unwrap_or_default();
    let metadata = |name: &str| {
        let value = trailers.get(name).or_else(|| parts.headers.get(name));
        value.and_then(|value| value.to_str().ok()).unwrap_or_default().to_owned()
    };

    match metadata("grpc-status").as_str() {
        "0" => decode_status(&body.to_bytes()).ok_or_else(|| rpc_failure(&"malformed response")),
        UNIMPLEMENTED => Err(anyhow!(
            "error: this server does not implement the grpc health protocol (grpc.health.v1.Health): {}",
            metadata("grpc-message")
        )),
        code => Err(rpc_failure(&format!("code {code}: {}", metadata("grpc-message")))),
    }
}

/// The request in an uncompressed gRPC frame.
fn encode_request(service: &str) -> Bytes {
    let message = HealthCheckRequest { service: service.to_owned() }.encode_to_vec();
    let mut frame = BytesMut::with_capacity(FRAME_HEADER_BYTES + message.len());
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.len()).unwrap_or(u32::MAX));
    frame.put_slice(&message);
    frame.freeze()
}

/// The name of the serving status in a response's frame.
fn decode_status(frame: &[u8]) -> Option<&'static str> {
    let response = HealthCheckResponse::decode(frame.get(FRAME_HEADER_BYTES..)?).ok()?;
    SERVING_STATUSES.get(usize::try_from(response.status).ok()?).copied()
}

#[cfg(test)]
mod tests {
    use hyper_util::rt::{TokioExecutor, TokioIo};

    use super::*;

    #[test]
    fn messages_are_as_protobuf_writes_them() {
        assert_eq!(encode_request("").as_ref(), [0, 0, 0, 0, 0]);
        assert_eq!(encode_request("ab").as_ref(), [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        let long = encode_request(&"x".repeat(300));
        assert_eq!(long[..8], [0, 0, 0, 1, 0x2f, 0x0a, 0xac, 0x02]);
        assert_eq!(decode_status(&[0, 0, 0, 0, 0]), Some("UNKNOWN"));
        assert_eq!(decode_status(&[0, 0, 0, 0, 2, 8, 1]), Some("SERVING"));
        assert_eq!(decode_status(&[0, 0, 0, 0, 2, 8, 2]), Some("NOT_SERVING"));
        assert_eq!(decode_status(&[0, 0, 0, 0, 2, 8, 9]), None);
        assert_eq!(decode_status(&[]), None);
    }

    /// A server with one healthy and one unhealthy service.
    async fn serve(listener: tokio::net::TcpListener) {
        let service = hyper::service::service_fn(|request: Request<hyper::body::Incoming>| async move {
            assert_eq!(
                (request.uri().path(), request.headers()["te"].as_bytes()),
                (METHOD, &b"trailers"[..])
            );
            let requested = request.into_body().collect().await.expect("a message").to_bytes();
            let state = match &requested[5..] {
                [] => vec![0, 0, 0, 0, 2, 8, 1],
                _ => vec![0, 0, 0, 0, 2, 8, 2],
            };
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
            let body = Full::new(Bytes::from(state)).with_trailers(async move { Some(Ok(trailers)) });
            Ok::<_, std::convert::Infallible>(http::Response::new(body))
        });
        while let Ok((stream, _)) = listener.accept().await {
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
                eprintln!("the client went away: {error}");
            }
        }
    }

    #[tokio::test]
    async fn a_grpc_server_is_probed() {
        let listener = test_support::bind_tcp("127.0.0.1:0").await.expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let requesting = async {
            let timeout = Duration::from_secs(20);
            assert_eq!(check_health("127.0.0.1", port, "", timeout).await, Outcome::Success);
            let message = "service unhealthy (responded with \"NOT_SERVING\")".to_owned();
            assert_eq!(check_health("127.0.0.1", port, "x", timeout).await, Outcome::Failure(message));
        };
        tokio::select! {
            () = serve(listener) => unreachable!("it serves for ever"),
            () = requesting => {}
        }
        let Outcome::Failure(message) = check_health("127.0.0.1", port, "", Duration::from_secs(20)).await
        else {
            panic!("nobody listens")
        };
        assert!(
            message.contains("failed to connect service") && message.contains("connection refused"),
            "{message}"
        );
    }
}
