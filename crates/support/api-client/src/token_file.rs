//! A bearer token in a file, such as a projected service account token, which is rotated before it expires.

use std::path::PathBuf;
use std::time::Duration;

use http::header::HeaderValue;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// How long a token is used before the file is read again, as in client-go's `NewCachedFileTokenSource`.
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
        if let Some((header, read_at)) = &*cached
            && read_at.elapsed() < REREAD_INTERVAL
        {
            return Ok(header.clone());
        }

        let text =
            tokio::fs::read_to_string(&self.path).await.map_err(|error| self.error(&error.to_string()))?;
        let token = text.trim();
        if token.is_empty() {
            return Err(self.error("the token file is empty"));
        }

        let mut header = HeaderValue::try_from(format!("Bearer {token}").into_bytes())
            .map_err(|_| self.error("the token is not a valid header value"))?;
        header.set_sensitive(true);
        *cached = Some((header.clone(), Instant::now()));
        Ok(header)
    }

    fn error(&self, problem: &str) -> kube::Error {
        kube::Error::Service(format!("{}: {problem}", self.path.display()).into())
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
