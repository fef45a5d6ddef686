//! A client for the S3 bucket of snapshots, or of volumes' backups. Files move in parts, so memory holds one part.
//!
//! It follows no redirect, but goes to the region that a refusal names. Without keys in the flags, it uses AWS's standard credential chain.

use std::io::{self, BufReader, Read, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use api_machinery::clock::Clock;
use api_machinery::entropy::Entropy;
use bytes::Bytes;
use cloud::aws::credentials::CredentialChain;
use cloud::aws::session::{Session, dns_suffix};
use cloud::aws::sign::{Credentials, Scope, sign};
use cloud::aws::{AwsConfig, checksum, profile, xml};
use cloud::environment::Environment;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_client::retry::{Failure, Retries};
use http_client::{Client, ClientOptions, Proxies};
use offload::Mutex;
use offload::fs::File;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use small_code::StableSort;

use crate::archive::{self, Header, START_BYTES};
use crate::flags::{BucketLookup, S3Flags, parse_name};
use crate::support::{block_on, read_limited};

/// The size of a part. S3 needs at least 5 MiB, and allows 10,000 parts.
const PART_BYTES: usize = 8 << 20;
const MAX_PARTS: usize = 10_000;
/// The size of a request of a reader that may need only the start of an object.
const STREAM_BYTES: usize = 1 << 20;
/// The most pages of a listing, of 1,000 objects each.
const MAX_PAGES: usize = 1000;
/// How many of the newest snapshots a command looks into, at one request each.
pub(crate) const MAX_HEADERS: usize = 100;
const MAX_CREDENTIALS_BYTES: u64 = 64 << 10;
const AWS_ENDPOINT: &str = "s3.amazonaws.com";
const MAX_CA_BUNDLE_BYTES: u64 = 16 << 20;
/// The characters that are escaped in a query, and in a path.
const QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');
const PATH: &AsciiSet = &QUERY.remove(b'/');

/// An object in the bucket's folder.
pub struct Object {
    /// The last part of its key.
    pub name: String,
    /// In bytes.
    pub size: u64,
    pub(crate) modified: String,
}

/// Where the credentials come from.
enum CredentialSource {
    Flags(Credentials),
    Chain(Box<CredentialChain>),
}

/// Where requests go, and what they are signed for.
#[derive(Clone)]
struct Site {
    host: String,
    region: String,
}

impl Site {
    fn new(endpoint: &str, bucket_in_host: Option<&str>, region: String) -> Site {
        let host = if endpoint == AWS_ENDPOINT {
            format!("s3.{region}.{}", dns_suffix(&region))
        } else {
            endpoint.to_owned()
        };
        Site { host: bucket_in_host.map_or(host.clone(), |bucket| format!("{bucket}.{host}")), region }
    }
}

/// A folder of a bucket.
pub struct Bucket {
    client: Client,
    scheme: &'static str,
    site: Mutex<Site>,
    /// As the flags have it.
    endpoint: String,
    /// Whether the bucket's name is a part of the host name.
    is_in_host: bool,
    /// The path of the bucket, without a trailing slash.
    root: String,
    /// Empty, or with a trailing slash.
    key_prefix: String,
    bucket: String,
    credentials: CredentialSource,
    timeout: Duration,
}

/// A folder of a bucket other than that of snapshots. It is reached with the same credentials and TLS settings.
#[derive(Clone)]
pub struct BucketAddress(S3Flags);

impl BucketAddress {
    /// `path` is `BUCKET[/FOLDER]`. Without an endpoint, that of snapshots applies.
    pub(crate) fn new(flags: &S3Flags, endpoint: Option<&str>, path: &str) -> BucketAddress {
        let (bucket, folder) = path.split_once('/').unwrap_or((path, ""));
        let mut flags = flags.clone();
        flags.etcd_s3 = true;
        flags.etcd_s3_bucket = Some(bucket.to_owned());
        flags.etcd_s3_folder = Some(folder.to_owned());
        if let Some(endpoint) = endpoint {
            endpoint.clone_into(&mut flags.etcd_s3_endpoint);
            flags.etcd_s3_insecure = false;
        }
        BucketAddress(flags)
    }

    /// Validates the settings and reads the credentials. Sends nothing.
    pub fn open(&self) -> Result<Bucket> {
        Bucket::new(&self.0)?.context("S3 is not enabled")
    }
}

impl Bucket {
    /// Validates the flags and reads the credentials. `None` without `--etcd-s3`. Sends nothing.
    pub(crate) fn new(flags: &S3Flags) -> Result<Option<Bucket>> {
        if !flags.etcd_s3 {
            return Ok(None);
        }

        let bucket = flags.etcd_s3_bucket.as_deref().context("--etcd-s3 requires --etcd-s3-bucket")?;
        let bucket = parse_name(bucket).map_err(|error| anyhow!("--etcd-s3-bucket: {error}"))?;
        let region =
            parse_name(&flags.etcd_s3_region).map_err(|error| anyhow!("--etcd-s3-region: {error}"))?;
        let key_prefix = parse_key_prefix(flags.etcd_s3_folder.as_deref().unwrap_or_default())?;
        ensure!(!flags.etcd_s3_timeout.is_zero(), "--etcd-s3-timeout: must be positive");

        let (scheme, endpoint) = parse_endpoint(flags)?;
        let is_aws = endpoint == AWS_ENDPOINT || endpoint.ends_with(&format!(".{}", dns_suffix(&region)));
        let is_in_host = match flags.etcd_s3_bucket_lookup_type {
            BucketLookup::Auto => is_aws && !bucket.contains('.'),
            lookup => lookup == BucketLookup::Dns,
        };

        let tls = if scheme == "http" { None } else { Some(tls_config(flags)?.into()) };
        Ok(Some(Bucket {
            client: Client::with_options(ClientOptions {
                tls,
                proxies: Proxies::from_env(),
                ..ClientOptions::default()
            }),
            scheme,
            site: Mutex::new(Site::new(&endpoint, is_in_host.then_some(&bucket), region.clone())),
            endpoint,
            is_in_host,
            root: if is_in_host { String::new() } else { format!("/{bucket}") },
            key_prefix,
            credentials: credential_source(flags, &region)?,
            timeout: flags.etcd_s3_timeout,
            bucket,
        }))
    }

    fn host(&self) -> String {
        self.site.lock().host.clone()
    }

    /// Goes to the region that a refusal names. Returns whether that is another one.
    fn follow_region(&self, refusal: &Response<Bytes>, signed_for: &str) -> bool {
        let Some(region) = named_region(refusal).filter(|region| region != signed_for) else { return false };
        tracing::debug!(bucket = self.bucket, region, "the bucket is in another region");
        *self.site.lock() = Site::new(&self.endpoint, self.is_in_host.then_some(&self.bucket), region);
        true
    }

    /// The `s3://` URL of an object.
    pub(crate) fn location(&self, name: &str) -> String {
        format!("s3://{}/{}{name}", self.bucket, self.key_prefix)
    }

    /// The folder and its server.
    pub(crate) fn address(&self) -> String {
        format!("{} at {}", self.location(""), self.host())
    }

    /// The objects in the folder, the newest first.
    pub(crate) fn list(&self) -> Result<Vec<Object>> {
        let mut objects = self.list_prefix(&self.key_prefix, "/")?;
        objects.stable_sort_by(|one, other| other.modified.cmp(&one.modified));
        Ok(objects)
    }

    /// The objects at any depth below a path in the folder.
    pub fn list_below(&self, path: &str) -> Result<Vec<Object>> {
        self.list_prefix(&format!("{}{path}/", self.key_prefix), "")
    }

    fn list_prefix(&self, prefix: &str, delimiter: &str) -> Result<Vec<Object>> {
        let mut objects = Vec::new();
        let mut token = String::new();
        for _ in 0..MAX_PAGES {
            let query = [
                ("continuation-token", &*token),
                ("delimiter", delimiter),
                ("list-type", "2"),
                ("prefix", prefix),
            ];
            let query: Vec<_> = query.into_iter().filter(|(_, value)| !value.is_empty()).collect();
            let text = body_text(&self.send(Method::GET, "", &query, "", Bytes::new())?);
            let document = xml::parse(&text)?;
            let page = document.root_element();
            ensure!(page.has_tag_name("ListBucketResult"), "{} is not an S3 server", self.host());

            for entry in page.children().filter(|child| child.has_tag_name("Contents")) {
                let name = xml::text(entry, &["Key"]).strip_prefix(prefix).unwrap_or_default();
                let Ok(name) = parse_name(name.rsplit('/').next().unwrap_or_default()) else { continue };
                objects.push(Object {
                    name,
                    size: xml::text(entry, &["Size"]).parse().unwrap_or(0),
                    modified: xml::text(entry, &["LastModified"]).to_owned(),
                });
            }

            token = xml::text(page, &["NextContinuationToken"]).to_owned();
            if token.is_empty() {
                return Ok(objects);
            }
        }
        bail!("{} has more than {MAX_PAGES} pages of objects", self.location(""))
    }

    /// An object's size, or `None` if it does not exist.
    pub fn size(&self, name: &str) -> Result<Option<u64>> {
        let mut response = self.send(Method::HEAD, name, &[], "", Bytes::new());

        // The refusal of a HEAD has no body, and so neither a reason nor, on some servers, the bucket's region.
        if response.as_ref().is_err_and(|error| !is_absent(error) && !is_outage(error)) {
            response = match self.send(Method::GET, name, &[], "bytes=0-0", Bytes::new()) {
                Err(error) if status_of(&error) != Some(StatusCode::RANGE_NOT_SATISFIABLE) => Err(error),
                _ => self.send(Method::HEAD, name, &[], "", Bytes::new()),
            };
        }

        match response {
            Ok(response) => {
                let size = header_text(&response, header::CONTENT_LENGTH).parse();
                Ok(Some(size.with_context(|| format!("{} has no size", self.location(name)))?))
            }
            Err(error) if is_absent(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads between one byte and 8 MiB of an object.
    pub fn read(&self, name: &str, range: std::ops::Range<u64>) -> Result<Bytes> {
        let range = format!("bytes={}-{}", range.start, range.end - 1);
        Ok(self.send(Method::GET, name, &[], &range, Bytes::new())?.into_body())
    }

    /// Creates or replaces an object in one request.
    pub fn write(&self, name: &str, contents: Bytes) -> Result<()> {
        self.send(Method::PUT, name, &[], "", contents).map(drop)
    }

    /// Deletes an object, if it exists.
    pub fn delete(&self, name: &str) -> Result<()> {
        self.send(Method::DELETE, name, &[], "", Bytes::new()).map(drop)
    }

    /// Uploads a file. The object appears only when it is complete.
    pub(crate) fn upload(&self, name: &str, path: &Path) -> Result<()> {
        let mut file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
        if file.metadata()?.len() <= PART_BYTES as u64 {
            return self.write(name, read_part(&mut file)?);
        }

        let text = body_text(&self.send(Method::POST, name, &[("uploads", "")], "", Bytes::new())?);
        let upload_id = xml::text(xml::parse(&text)?.root_element(), &["UploadId"]).to_owned();
        ensure!(!upload_id.is_empty(), "{} returned no upload ID", self.host());

        let uploaded = self.upload_parts(name, &upload_id, &mut file);
        if uploaded.is_err()
            && let Err(error) = self.send(Method::DELETE, name, &[("uploadId", &upload_id)], "", Bytes::new())
        {
            tracing::warn!("failed to abort an upload, so its parts stay in the bucket: {error:#}");
        }
        uploaded
    }

    fn upload_parts(&self, name: &str, upload_id: &str, file: &mut File) -> Result<()> {
        let mut parts = String::new();
        for number in 1.. {
            let part = read_part(file)?;
            if part.is_empty() {
                break;
            }

            let query = [("partNumber", &*number.to_string()), ("uploadId", upload_id)];
            let response = self.send(Method::PUT, name, &query, "", part)?;
            let tag = header_text(&response, header::ETAG).replace('&', "&amp;").replace('<', "&lt;");
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{tag}</ETag></Part>");
        }

        let body = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        let response = self.send(Method::POST, name, &[("uploadId", upload_id)], "", body.into())?;
        // This request can fail after its status was sent.
        if let Some(error) = error_message(&response) {
            bail!("{}: {error}", self.location(name));
        }
        Ok(())
    }

    /// `None` unless the object is a snapshot of Skiff's that may be read. One that is archived, for example, may not.
    pub(crate) fn read_header(&self, name: &str) -> Result<Option<Header>> {
        let error = match self.read(name, 0..START_BYTES as u64) {
            Ok(start) => return Ok(archive::read_header(&start[..]).ok()),
            Err(error) => error,
        };

        match status_of(&error) {
            Some(StatusCode::FORBIDDEN | StatusCode::NOT_FOUND | StatusCode::RANGE_NOT_SATISFIABLE) => {
                tracing::warn!(error = format!("{error:#}"), "cannot tell whose snapshot an object is");
                Ok(None)
            }
            _ => Err(error),
        }
    }

    /// Requests an object only as far as it is read.
    pub(crate) fn stream<'a>(&'a self, object: &'a Object) -> impl Read + 'a {
        BufReader::with_capacity(STREAM_BYTES, ObjectReader { bucket: self, object, position: 0 })
    }

    /// Appends an object to a file.
    pub(crate) fn download(&self, name: &str, file: &mut File) -> Result<()> {
        for start in (0..MAX_PARTS as u64).map(|part| part * PART_BYTES as u64) {
            let end = start + PART_BYTES as u64;
            let response =
                self.send(Method::GET, name, &[], &format!("bytes={start}-{}", end - 1), Bytes::new())?;
            file.write_all(response.body()).context("cannot write the download")?;

            if total_size(&response).is_none_or(|total| total <= end) {
                return Ok(());
            }
        }
        bail!("{} is too large", self.location(name))
    }

    /// Sends a request about an object, or about the bucket if `name` is empty.
    fn send(
        &self,
        method: Method,
        name: &str,
        query: &[(&str, &str)],
        range: &str,
        body: Bytes,
    ) -> Result<Response<Bytes>> {
        let key = if name.is_empty() { String::new() } else { format!("{}{name}", self.key_prefix) };
        let mut target = format!("{}/{}", self.root, utf8_percent_encode(&key, PATH));
        for (index, (name, value)) in query.iter().enumerate() {
            let separator = if index == 0 { '?' } else { '&' };
            target += &format!("{separator}{name}={}", utf8_percent_encode(value, QUERY));
        }

        // A repeated POST can at worst leave an upload without parts behind.
        let mut retries = Retries::new(true);
        let mut has_moved = false;
        loop {
            let site = self.site.lock().clone();
            let request = self.signed_request(&site, &method, &target, range, &body)?;
            let (error, failure) = match block_on(self.client.send(request, PART_BYTES, self.timeout)) {
                Ok(response) if response.status().is_success() => return Ok(response),
                Ok(response) if !has_moved && self.follow_region(&response, &site.region) => {
                    has_moved = true;
                    continue;
                }
                Ok(response) => {
                    let status = response.status();
                    let error = anyhow::Error::new(Refusal { status, message: error_message(&response) });
                    (error, Failure::of_response(status, response.headers()))
                }
                Err(error) => (error.into(), Some(Failure::Transient)),
            };

            let Some(delay) = failure.and_then(|failure| retries.next_delay(failure)) else {
                // A full bucket stays so, however long one waits.
                let is_outage =
                    failure.is_some() && status_of(&error) != Some(StatusCode::INSUFFICIENT_STORAGE);
                let request = format!("{method} {} at {}", self.location(name), site.host);
                return Err(error.context(FailedRequest { request, is_outage }));
            };
            block_on(async { tokio::time::sleep(delay).await });
        }
    }

    fn signed_request(
        &self,
        site: &Site,
        method: &Method,
        target: &str,
        range: &str,
        body: &Bytes,
    ) -> Result<Request<Bytes>> {
        let credentials = match &self.credentials {
            CredentialSource::Flags(credentials) => credentials.clone(),
            CredentialSource::Chain(chain) => {
                block_on(chain.get()).context("cannot get credentials for S3")?
            }
        };

        let uri = format!("{}://{}{target}", self.scheme, site.host);
        let mut request = Request::builder().method(method).uri(uri).header(header::HOST, &site.host);
        if !range.is_empty() {
            request = request.header(header::RANGE, range);
        }
        // A bucket with Object Lock refuses uploads without a checksum. MD5 is the only one that both AWS and other
        // S3 servers accept.
        if !body.is_empty() {
            request = request.header("content-md5", checksum::content_md5(body));
        }
        let mut request = request.body(body.clone()).context("invalid S3 settings")?;

        let scope = Scope { region: &site.region, service: "s3" };
        sign(&mut request, &credentials, &scope, Clock::system().now()).context("invalid S3 settings")?;

        // The length is added after signing, since a proxy may drop a length of zero.
        if [Method::PUT, Method::POST].contains(method) {
            request.headers_mut().insert(header::CONTENT_LENGTH, body.len().into());
        }
        Ok(request)
    }
}

/// Sends a request for each read.
struct ObjectReader<'a> {
    bucket: &'a Bucket,
    object: &'a Object,
    position: u64,
}

impl Read for ObjectReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let end = self.object.size.min(self.position + buffer.len().min(PART_BYTES) as u64);
        if end <= self.position {
            return Ok(0);
        }

        let bytes = self.bucket.read(&self.object.name, self.position..end);
        let bytes = bytes.map_err(|error| io::Error::other(format!("{error:#}")))?;
        let length = (&bytes[..]).read(buffer)?;
        self.position += length as u64;
        Ok(length)
    }
}

fn tls_config(flags: &S3Flags) -> Result<rustls::ClientConfig> {
    if flags.etcd_s3_skip_ssl_verify {
        return Ok(api_client::connect::any_certificate()?);
    }
    let Some(path) = &flags.etcd_s3_endpoint_ca else {
        return http_client::tls_config(&[]).map_err(|error| anyhow!("{error}; pass --etcd-s3-endpoint-ca"));
    };

    let bundle = read_limited(path, MAX_CA_BUNDLE_BYTES).context("--etcd-s3-endpoint-ca")?;
    // An empty bundle would stand for the system's CAs.
    ensure!(!bundle.is_empty(), "--etcd-s3-endpoint-ca: {} is empty", path.display());
    http_client::tls_config(&bundle)
        .map_err(|error| anyhow!("--etcd-s3-endpoint-ca: {}: {error}", path.display()))
}

fn read_part(file: &mut File) -> Result<Bytes> {
    let mut part = Vec::with_capacity(PART_BYTES);
    file.take(PART_BYTES as u64).read_to_end(&mut part).context("cannot read the snapshot")?;
    Ok(part.into())
}

fn body_text(response: &Response<Bytes>) -> String {
    String::from_utf8_lossy(response.body()).into_owned()
}

fn header_text(response: &Response<Bytes>, name: header::HeaderName) -> &str {
    response.headers().get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

/// The size of the whole object, from `Content-Range: bytes FIRST-LAST/SIZE`.
fn total_size(response: &Response<Bytes>) -> Option<u64> {
    header_text(response, header::CONTENT_RANGE).rsplit('/').next()?.parse().ok()
}

/// A response that is not a success.
#[derive(Debug, thiserror::Error)]
#[error("{status}{}", message.as_ref().map(|message| format!(": {message}")).unwrap_or_default())]
struct Refusal {
    status: StatusCode,
    message: Option<String>,
}

/// The context of a request's error.
#[derive(Debug, thiserror::Error)]
#[error("{request}")]
struct FailedRequest {
    request: String,
    is_outage: bool,
}

/// Whether S3 was unreachable, overloaded or broken, so that the same request may succeed later.
pub fn is_outage(error: &anyhow::Error) -> bool {
    error.downcast_ref::<FailedRequest>().is_some_and(|failed| failed.is_outage)
}

fn status_of(error: &anyhow::Error) -> Option<StatusCode> {
    error.downcast_ref::<Refusal>().map(|refusal| refusal.status)
}

fn is_absent(error: &anyhow::Error) -> bool {
    status_of(error) == Some(StatusCode::NOT_FOUND)
}

/// The bucket's region, as a refusal has it. It may become a label of a host name.
fn named_region(refusal: &Response<Bytes>) -> Option<String> {
    let mut region = header_text(refusal, header::HeaderName::from_static("x-amz-bucket-region")).to_owned();
    if region.is_empty() {
        xml::text(xml::parse(body_text(refusal).trim_start()).ok()?.root_element(), &["Region"])
            .clone_into(&mut region);
    }
    api_machinery::names::is_dns1123_label(&region).is_empty().then_some(region)
}

/// The code and message of an error document.
fn error_message(response: &Response<Bytes>) -> Option<String> {
    let text = body_text(response);
    let document = xml::parse(text.trim_start()).ok()?;
    let error = document.descendants().find(|node| node.has_tag_name("Error"))?;

    let message = format!("{}: {}", xml::text(error, &["Code"]), xml::text(error, &["Message"]));
    Some(message.chars().take(500).collect())
}

fn parse_key_prefix(folder: &str) -> Result<String> {
    let mut prefix = String::new();
    for part in folder.split('/').filter(|part| !part.is_empty()) {
        ensure!(part != "." && part != "..", "--etcd-s3-folder: must not contain . or ..");
        prefix.push_str(part);
        prefix.push('/');
    }
    Ok(prefix)
}

/// The scheme, and the host with its port.
fn parse_endpoint(flags: &S3Flags) -> Result<(&'static str, String)> {
    const INVALID: &str = "--etcd-s3-endpoint: must be HOST[:PORT], or a URL without a path and credentials";

    let uri: Uri = flags.etcd_s3_endpoint.parse().ok().context(INVALID)?;
    let host = uri.authority().context(INVALID)?;
    let has_path = !["", "/"].contains(&uri.path()) || uri.query().is_some();
    ensure!(!has_path && !host.as_str().contains('@'), INVALID);

    let scheme = match (uri.scheme_str(), flags.etcd_s3_insecure) {
        (None | Some("https"), false) => "https",
        (None, true) | (Some("http"), _) => "http",
        _ => bail!("--etcd-s3-endpoint: the scheme must be http, or https without --etcd-s3-insecure"),
    };
    Ok((scheme, host.to_string()))
}

fn credential_source(flags: &S3Flags, region: &str) -> Result<CredentialSource> {
    let mut values = [&flags.etcd_s3_access_key, &flags.etcd_s3_secret_key, &flags.etcd_s3_session_token]
        .map(Clone::clone);
    if let Some(path) = &flags.etcd_s3_credentials_file {
        let text = read_limited(path, MAX_CREDENTIALS_BYTES).context("--etcd-s3-credentials-file")?;
        let mut default =
            profile::parse(&String::from_utf8_lossy(&text)).remove("default").unwrap_or_default();
        values = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"]
            .map(|name| default.remove(name));
    }

    match (values.map(|value| value.filter(|value| !value.is_empty())), &flags.etcd_s3_credentials_file) {
        ([Some(access_key), Some(secret_key), session_token], _) => {
            Ok(CredentialSource::Flags(Credentials { access_key, secret_key, session_token }))
        }
        (_, Some(path)) => bail!(
            "--etcd-s3-credentials-file: {} has no [default] profile with aws_access_key_id and aws_secret_access_key",
            path.display()
        ),
        ([None, None, _], None) => {
            let config = AwsConfig { region: region.to_owned(), ..AwsConfig::default() };
            let mut environment = Environment::of_process(Clock::system(), Entropy::from_os());
            for (name, value) in &flags.server_variables {
                environment.variables.entry(name.clone()).or_insert_with(|| value.clone());
            }

            let session = Session::new(&config, &environment);
            let chain = session.and_then(|session| CredentialChain::new(Arc::new(session)));
            Ok(CredentialSource::Chain(Box::new(chain.context("--etcd-s3 without --etcd-s3-access-key")?)))
        }
        (_, None) => bail!("--etcd-s3-access-key and --etcd-s3-secret-key must be set together"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        s3: S3Flags,
    }

    #[test]
    fn an_upload_has_a_signed_checksum() {
        let arguments = "skiff --etcd-s3 --etcd-s3-endpoint http://127.0.0.1:1 --etcd-s3-bucket locked \
                         --etcd-s3-access-key test --etcd-s3-secret-key test";
        let flags = Command::parse_from(arguments.split_whitespace()).s3;
        let bucket = Bucket::new(&flags).expect("valid flags").expect("a bucket");
        let site = bucket.site.lock().clone();
        let request =
            bucket.signed_request(&site, &Method::PUT, "/locked/a", "", &"abc".into()).expect("a request");
        assert_eq!(request.headers()["content-md5"], "kAFQmDzST7DWlj99KOF/cg==");
        let authorization = request.headers()["authorization"].to_str().expect("text");
        assert!(authorization.contains("SignedHeaders=content-md5;host;"), "{authorization}");
    }

    #[test]
    fn the_default_endpoint_is_in_the_partition_of_the_region() {
        let arguments = "skiff --etcd-s3 --etcd-s3-region cn-north-1 --etcd-s3-bucket backups \
                         --etcd-s3-access-key test --etcd-s3-secret-key test";
        let bucket = Bucket::new(&Command::parse_from(arguments.split_whitespace()).s3).expect("valid flags");
        assert_eq!(bucket.expect("a bucket").host(), "backups.s3.cn-north-1.amazonaws.com.cn");
    }

    #[test]
    fn a_refusal_leads_to_the_region_that_it_names_and_nowhere_else() {
        let arguments =
            "skiff --etcd-s3 --etcd-s3-bucket backups --etcd-s3-access-key test --etcd-s3-secret-key test";
        let flags = Command::parse_from(arguments.split_whitespace()).s3;
        let in_body = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>";

        for (header, body, expected) in [
            ("eu-central-1", "", "backups.s3.eu-central-1.amazonaws.com"),
            ("", in_body, "backups.s3.eu-west-1.amazonaws.com"),
            ("example.org/", "", "backups.s3.us-east-1.amazonaws.com"),
            ("", "<Error><Code>AccessDenied</Code></Error>", "backups.s3.us-east-1.amazonaws.com"),
        ] {
            let bucket = Bucket::new(&flags).expect("valid flags").expect("a bucket");
            let refusal = Response::builder().header("x-amz-bucket-region", header).body(Bytes::from(body));
            bucket.follow_region(&refusal.expect("a response"), "us-east-1");
            assert_eq!(bucket.host(), expected);
        }
    }
}
