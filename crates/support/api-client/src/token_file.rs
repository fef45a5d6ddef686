//! A bearer token in a file, such as a projected service account token, which is rotated before it expires.

use std::path::PathBuf;
use std::time::Duration;

use http::header::HeaderValue;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long a token is used before the file is read again, as in client-go.
const REREAD_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct TokenFile {
    path: PathBuf,
    cached: Mutex<Option<(HeaderValue, Instant)>>,
}

impl TokenFile {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, cached: Mutex::default() }
    }

    /// The value of the `Authorization` header.
    pub(crate) async fn authorization(&self) -> kube::Result<HeaderValue> {
        let mut cached = self.cached.lock().await;
        if let Some((header, read)) = &*cached
            && read.elapsed() < REREAD_INTERVAL
        {
            return Ok(header.clone());
        }
        let token_error =
            |why: String| kube::Error::Service(format!("{}: {why}", self.path.display()).into());
        let text =
            tokio::fs::read_to_string(&self.path).await.map_err(|error| token_error(error.to_string()))?;
        let token = Some(text.trim()).filter(|token| !token.is_empty());
        let token = token.ok_or_else(|| token_error("the token file is empty".to_owned()))?;
        let mut header = HeaderValue::try_from(format!("Bearer {token}"))
            .map_err(|_| token_error("the token is not a valid header value".to_owned()))?;
        header.set_sensitive(true);
        *cached = Some((header.clone(), Instant::now()));
        Ok(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn another_token_is_found_within_a_minute() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let source = TokenFile::new(file.path().to_owned());
        assert!(source.authorization().await.is_err(), "it is empty");
        for (token, wait, expected) in [("a", 0, "Bearer a"), ("b", 59, "Bearer a"), ("c\n", 2, "Bearer c")] {
            std::fs::write(file.path(), token).expect("written");
            tokio::time::advance(Duration::from_secs(wait)).await;
            assert_eq!(source.authorization().await.expect("a token"), expected);
        }
    }
}
