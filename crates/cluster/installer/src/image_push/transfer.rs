//! Sends one node the layers that it lacks, in pieces that are small enough to get through between two drops of the link.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::terminal::escape;
use bytesize::ByteSize;
use kubelet::image_push::SourceImages;
use kubelet::image_push::protocol::{MAX_PIECE_BYTES, Operation, Progress, Task, encode_body};
use small_code::spawn_blocking;
use tokio::time::Instant;

use super::link::Link;
use super::source::Source;

const MIN_PIECE_BYTES: u64 = 8 << 10;
const FIRST_PIECE_BYTES: u64 = 64 << 10;
/// Pieces grow until one takes this long, and shrink if one takes three times as long.
const PIECE_TIME: Duration = Duration::from_secs(1);
/// A node needs a layer again if it was damaged or removed there.
const MAX_ROUNDS: usize = 3;

/// Gives a node all images of the archive.
pub async fn push_images(link: &Link<'_>, source: &Source) -> Result<()> {
    let images = source.images_for(link.read_architecture().await?).await?;
    for index in 0..images.images.len() {
        let mut transfer = Transfer {
            link,
            images: images.clone(),
            index,
            piece_bytes: FIRST_PIECE_BYTES,
            done: 0,
            total: 0,
        };
        transfer.run().await?;
    }

    let unsuitable: Vec<_> =
        images.unsuitable.iter().map(|(name, error)| format!("{name}: {error}")).collect();
    ensure!(unsuitable.is_empty(), unsuitable.join("; "));
    Ok(())
}

/// One image on its way to one node.
struct Transfer<'a> {
    link: &'a Link<'a>,
    images: Arc<SourceImages>,
    index: usize,
    piece_bytes: u64,
    /// The bytes of the missing layers that the node has, and their size.
    done: u64,
    total: u64,
}

impl Transfer<'_> {
    async fn run(&mut self) -> Result<()> {
        let (link, parts) = (self.link, self.images.images[self.index].parts.clone());
        let names = escape(&parts.names.join(", "));
        let task = Task::Import(parts.clone());

        let mut rounds = 0;
        loop {
            let missing = match link.run(&task).await.with_context(|| names.clone())? {
                Progress::Imported => break,
                Progress::Missing(missing) => missing,
                Progress::Running | Progress::Removed(_) => bail!("invalid response"),
            };
            ensure!(
                rounds < MAX_ROUNDS,
                "{names}: it has lost or damaged its layers {rounds} times; see its log"
            );
            rounds += 1;

            let is_valid = |(layer, received): &(usize, u64)| {
                parts.layers.get(*layer).is_some_and(|blob| *received <= blob.size)
            };
            ensure!(missing.len() <= parts.layers.len() && missing.iter().all(is_valid), "invalid response");
            self.total = missing.iter().map(|(layer, _)| parts.layers[*layer].size).sum();
            self.done = missing.iter().map(|(_, received)| received).sum();

            let resumed =
                if self.done > 0 { format!(", resuming at {}", ByteSize(self.done)) } else { String::new() };
            let (count, size) = (missing.len(), ByteSize(self.total));
            eprintln!("{link}: {names} lacks {count} of {} layers, {size}{resumed}", parts.layers.len());
            for (layer, received) in missing {
                self.send_layer(layer, received).await.with_context(|| names.clone())?;
            }
        }

        println!("{link}: has {names}; sent {}", ByteSize(link.take_sent_bytes()));
        Ok(())
    }

    /// Returns early if the node has lost what it had.
    async fn send_layer(&mut self, layer: usize, mut offset: u64) -> Result<()> {
        let blob = self.images.images[self.index].parts.layers[layer].clone();
        // The end and the body's size of a piece that got no response.
        let mut unconfirmed = None;
        loop {
            let range = offset..blob.size.min(offset + self.piece_bytes);
            let (images, index, end) = (self.images.clone(), self.index, range.end);
            let is_compressed = blob.size != blob.tar_size;
            let body = spawn_blocking(move || {
                encode_body(&images.images[index].read_layer(layer, range)?, is_compressed)
            });
            let body = body.await??;

            let began = Instant::now();
            let response =
                self.link.try_call(&Operation::Write { digest: blob.digest.clone(), offset }, &body).await?;
            self.piece_bytes =
                next_piece_bytes(self.piece_bytes, response.is_some().then(|| began.elapsed()));
            let Some(response) = response else {
                unconfirmed.get_or_insert((end, body.len()));
                continue;
            };

            // Another push of the same layer may be ahead.
            let received = response.as_u64().context("invalid response")?.min(blob.size);
            if received < end {
                return Ok(());
            }
            if let Some((unconfirmed_end, bytes)) = unconfirmed.take()
                && received >= unconfirmed_end
                && end < unconfirmed_end
            {
                self.link.count_as_sent(bytes);
            }

            self.done += received - offset;
            offset = received;
            if offset == blob.size {
                return Ok(());
            }

            let (done, total) = (ByteSize(self.done), ByteSize(self.total));
            self.link.report(format_args!("{}%, {done} of {total}", self.done * 100 / self.total));
        }
    }
}

/// `took` is the time of the last piece; `None` if it was lost.
fn next_piece_bytes(last: u64, took: Option<Duration>) -> u64 {
    let next = match took {
        Some(took) if took < PIECE_TIME => last * 2,
        Some(took) if took < 3 * PIECE_TIME => last,
        _ => last / 2,
    };
    next.clamp(MIN_PIECE_BYTES, MAX_PIECE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_follow_the_speed_of_the_link() {
        let settled = |bytes_per_second: f64| {
            let took = |bytes: u64| Some(Duration::from_secs_f64(0.6 + bytes as f64 / bytes_per_second));
            (0..20).fold(FIRST_PIECE_BYTES, |bytes, _| next_piece_bytes(bytes, took(bytes)))
        };
        assert_eq!([settled(1e3), settled(1e4), settled(1e8)], [MIN_PIECE_BYTES, 16 << 10, MAX_PIECE_BYTES]);
        assert_eq!(next_piece_bytes(FIRST_PIECE_BYTES, None), FIRST_PIECE_BYTES / 2);
    }
}
