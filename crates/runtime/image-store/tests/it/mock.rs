//! An HTTP server that a test scripts, for what a real registry does not do on demand.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};

use crate::images::{Image, digest_of};

pub struct Response {
    bytes: Vec<u8>,
    stalls: bool,
}

impl Response {
    pub fn new(status: u16, header: &str, body: impl AsRef<[u8]>) -> Response {
        let head = format!(
            "HTTP/1.1 {status} Mock\r\nConnection: close\r\nContent-Length: {}\r\n{header}",
            body.as_ref().len()
        );
        Response { bytes: [head.trim_end().as_bytes(), b"\r\n\r\n", body.as_ref()].concat(), stalls: false }
    }

    /// With `Content-Encoding: gzip`. The body ends with the connection, so that its length gives no hint.
    pub fn labelled_as_gzip(body: &[u8]) -> Response {
        Response {
            bytes: [b"HTTP/1.0 200 Mock\r\nContent-Encoding: gzip\r\n\r\n", body].concat(),
            stalls: false,
        }
    }

    pub fn closed_before_last(mut self, count: usize) -> Response {
        self.bytes.truncate(self.bytes.len() - count);
        self
    }

    pub fn stalled_before_last(self, count: usize) -> Response {
        Response { stalls: true, ..self.closed_before_last(count) }
    }
}

/// The text of each request so far.
#[derive(Clone, Default)]
pub struct Requests(Arc<Mutex<Vec<String>>>);

impl Requests {
    pub fn count(&self, phrase: &str) -> usize {
        self.0.lock().unwrap().iter().filter(|request| request.contains(phrase)).count()
    }
}

/// Serves until the test's process exits.
pub fn serve(port: u16, mut respond: impl FnMut(&str) -> Response + Send + 'static) -> Requests {
    let listener = test_support::bind_tcp_blocking(("127.0.0.1", port)).unwrap();
    let requests = Requests::default();
    let log = requests.clone();
    std::thread::spawn(move || {
        let mut stalled = Vec::new();
        for mut stream in listener.incoming().map(Result::unwrap) {
            let Some(request) = read_request(&stream) else { continue };
            log.0.lock().unwrap().push(request.clone());
            let response = respond(&request);
            // A client may leave early.
            if stream.write_all(&response.bytes).is_ok() && response.stalls {
                stalled.push(stream);
            }
        }
    });
    requests
}

/// Serves an image on connections that stay open. Returns the client's address for each of them.
pub fn serve_with_keep_alive(port: u16, image: &Image) -> Requests {
    let listener = test_support::bind_tcp_blocking(("127.0.0.1", port)).unwrap();
    let connections = Requests::default();
    let log = connections.clone();
    let image = image.clone();

    std::thread::spawn(move || {
        for mut stream in listener.incoming().map(Result::unwrap) {
            log.0.lock().unwrap().push(stream.peer_addr().unwrap().to_string());
            let image = image.clone();
            std::thread::spawn(move || {
                while let Some(request) = read_request(&stream) {
                    let response = String::from_utf8(respond_with(&image, &request).bytes).unwrap();
                    stream.write_all(response.replace("Connection: close\r\n", "").as_bytes()).unwrap();
                }
            });
        }
    });
    connections
}

/// `None` for a TLS handshake.
fn read_request(stream: &TcpStream) -> Option<String> {
    let mut reader = BufReader::new(stream);
    reader.fill_buf().ok()?.first().filter(|byte| byte.is_ascii_uppercase())?;
    let mut request = String::new();
    while reader.read_line(&mut request).ok()? > 2 {}
    let length = number_after(&request, "content-length: ").unwrap_or(0);
    reader.take(length as u64).read_to_string(&mut request).ok()?;
    Some(request)
}

fn number_after(request: &str, prefix: &str) -> Option<usize> {
    request.split_once(prefix)?.1.split(['-', '\r']).next()?.parse().ok()
}

/// Responds as a registry that has the image as `latest` in every repository.
pub fn respond_with(image: &Image, request: &str) -> Response {
    if request.contains("/manifests/latest") {
        return Response::new(
            200,
            &format!("Docker-Content-Digest: {}", digest_of(&image.manifest())),
            image.manifest(),
        );
    }
    let Some(blob) = image.blobs().into_iter().find(|blob| request.contains(&digest_of(blob))) else {
        return Response::new(404, "", "");
    };
    match number_after(request, "range: bytes=") {
        Some(start) => Response::new(
            206,
            &format!("Content-Range: bytes {start}-{}/{}", blob.len() - 1, blob.len()),
            &blob[start..],
        ),
        None => Response::new(200, "", blob),
    }
}

pub fn serve_image(port: u16, image: &Image) -> Requests {
    let image = image.clone();
    serve(port, move |request| respond_with(&image, request))
}
