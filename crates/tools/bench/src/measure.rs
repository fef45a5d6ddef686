//! Request rates, CPU time, percentiles and the output format of figures.

use std::fmt::Display;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{StreamExt, TryStreamExt, stream};
use small_code::StableSort;
use tokio::time::{Instant, timeout};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// Prints the rate of a request that `clients` clients repeat. `send_request` gets the client's number and the request's.
pub async fn measure_rate(
    name: &str,
    clients: u16,
    duration: Duration,
    send_request: impl AsyncFn(u16, u32) -> Result<()>,
) -> Result<()> {
    let numbers = &AtomicU32::new(0);
    let cpu_before = process_cpu_time()?;
    let began = Instant::now();

    let send_request = &send_request;
    let requesting = stream::iter(0..clients).map(|client| async move {
        let mut times = Vec::new();
        while began.elapsed() < duration {
            let started_at = Instant::now();
            let response = send_request(client, numbers.fetch_add(1, Ordering::Relaxed));
            timeout(REQUEST_TIMEOUT, response).await.context("request timed out")??;
            times.push(started_at.elapsed());
        }
        anyhow::Ok(times)
    });
    let times: Vec<Vec<Duration>> = requesting.buffer_unordered(clients.into()).try_collect().await?;
    let mut times = times.concat();

    let rate = times.len() as f64 / began.elapsed().as_secs_f64();
    let client_cpu_ms = (process_cpu_time()? - cpu_before).as_secs_f64() * 1000.0 / times.len().max(1) as f64;
    print_figure(name, format!("{rate:.0}"), "requests/s");
    print_figure(&format!("{name}-median"), milliseconds(percentile(&mut times, 50)), "ms");
    print_figure(&format!("{name}-client-cpu"), format!("{client_cpu_ms:.3}"), "ms/request");
    Ok(())
}

pub fn print_figure(name: &str, value: impl Display, unit: &str) {
    println!("{name} {value} {unit}");
}

/// The CPU time of this process and its reaped children.
pub fn process_cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/self/stat").context("cannot read /proc/self/stat")?;
    parse_cpu_ticks(&stat)
        .map(|ticks| Duration::from_millis(ticks * 10))
        .context("cannot parse /proc/self/stat")
}

/// Clock ticks of a hundredth of a second: user, system, and both of the children that were waited for.
fn parse_cpu_ticks(stat: &str) -> Option<u64> {
    // The second field is the program's name, in parentheses, which may have spaces.
    let (_, fields) = stat.rsplit_once(')')?;
    let times: Vec<u64> =
        fields.split_whitespace().skip(11).take(4).map(str::parse).collect::<Result<_, _>>().ok()?;
    (times.len() == 4).then(|| times.iter().sum())
}

pub fn percentile(times: &mut [Duration], percent: usize) -> Duration {
    times.stable_sort();
    times.get(times.len().saturating_sub(1) * percent / 100).copied().unwrap_or_default()
}

pub fn seconds(time: Duration) -> String {
    format!("{:.3}", time.as_secs_f64())
}

pub fn milliseconds(time: Duration) -> String {
    format!("{:.2}", time.as_secs_f64() * 1000.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_that_of_the_process_and_of_its_children() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 2137 99 0 0 11 22 33 44 20 0 1 0 12345 1 2 3";
        assert_eq!(parse_cpu_ticks(stat), Some(110));
        assert_eq!(parse_cpu_ticks("7 (a) S 1"), None);
    }

    #[test]
    fn a_percentile_is_one_of_the_times() {
        let mut times: Vec<Duration> = (1..=101).rev().map(Duration::from_millis).collect();
        assert_eq!(percentile(&mut times, 50), Duration::from_millis(51));
        assert_eq!(percentile(&mut times, 99), Duration::from_millis(100));
        assert_eq!(percentile(&mut [], 99), Duration::ZERO);
    }
}
