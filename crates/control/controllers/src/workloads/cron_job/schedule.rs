//! The times at which a CronJob is due. Pure.

use api_machinery::cron::Schedule;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, Zoned};
use k8s_openapi::api::batch::v1::{CronJob, CronJobSpec};

/// More missed times than this cause a warning event.
const MAX_MISSED: usize = 100;

/// Why a CronJob has no times. The messages are those of events.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScheduleError {
    #[error("invalid timeZone: {0:?}: unknown time zone {0}")]
    UnknownTimeZone(String),
    #[error("unparseable schedule: {schedule:?} : {cause}")]
    Unparseable { schedule: String, cause: String },
    /// Such as February 30.
    #[error("invalid schedule: {0} : time difference between two schedules is less than 1 second")]
    NeverDue(String),
}

impl ScheduleError {
    pub(crate) fn reason(&self) -> &'static str {
        match self {
            Self::UnknownTimeZone(_) => "UnknownTimeZone",
            Self::Unparseable { .. } => "UnparseableSchedule",
            Self::NeverDue(_) => "InvalidSchedule",
        }
    }
}

/// The times since the last Job or the CronJob's creation, within the starting deadline.
pub(crate) struct ScheduleTimes {
    /// The latest time that is due and has no Job.
    pub due: Option<Timestamp>,
    pub next: Option<Timestamp>,
    pub missed_too_many: bool,
}

pub(crate) fn time_zone(spec: &CronJobSpec) -> Result<TimeZone, ScheduleError> {
    let Some(name) = &spec.time_zone else { return Ok(TimeZone::UTC) };
    TimeZone::get(name).map_err(|_| ScheduleError::UnknownTimeZone(name.clone()))
}

/// A `TZ=` or `CRON_TZ=` prefix overrides `timeZone`. New CronJobs may not have one, but migrated ones do.
fn parse(spec: &CronJobSpec) -> Result<(Schedule, TimeZone), ScheduleError> {
    let unparseable = |cause: String| ScheduleError::Unparseable { schedule: spec.schedule.clone(), cause };
    let prefixed = spec.schedule.strip_prefix("CRON_TZ=").or_else(|| spec.schedule.strip_prefix("TZ="));
    let (fields, zone) = match prefixed.and_then(|rest| rest.split_once(' ')) {
        Some((name, fields)) => {
            let unknown = |_| unparseable(format!("provided bad location {name}: unknown time zone {name}"));
            (fields.trim(), TimeZone::get(name).map_err(unknown)?)
        }
        None => (spec.schedule.as_str(), time_zone(spec)?),
    };
    Ok((Schedule::parse(fields).map_err(unparseable)?, zone))
}

pub(crate) fn times(cron: &CronJob, now: Timestamp) -> Result<ScheduleTimes, ScheduleError> {
    let (schedule, zone) = parse(&cron.spec)?;

    let created = cron.metadata.creation_timestamp.as_ref().map_or(now, |time| time.0);
    let last = cron.status.as_ref().and_then(|status| status.last_schedule_time.as_ref());
    let mut since = last.map_or(created, |last| last.0);
    if let Some(deadline) = cron.spec.starting_deadline_seconds {
        let earliest = now.saturating_sub(SignedDuration::from_secs(deadline)).unwrap_or(Timestamp::MIN);
        since = since.max(earliest);
    }

    let first = schedule.next(&since.to_zoned(zone));
    let mut next = Some(first.ok_or_else(|| ScheduleError::NeverDue(cron.spec.schedule.clone()))?);
    let mut due = None;
    let mut missed = 0;
    while let Some(mut time) = next.take_if(|time| time.timestamp() <= now) {
        missed += 1;
        if missed == MAX_MISSED + 1 {
            time = skip_towards(now, &schedule, time);
        }
        next = schedule.next(&time);
        due = Some(time.timestamp());
    }

    Ok(ScheduleTimes { due, next: next.map(|time| time.timestamp()), missed_too_many: missed > MAX_MISSED })
}

/// A scheduled time shortly before `now` and not before `from`, found by bisection however many lie between. The probes are
/// whole periods after `from`, so that an `@every` schedule keeps its phase.
fn skip_towards(now: Timestamp, schedule: &Schedule, from: Zoned) -> Zoned {
    let Some(following) = schedule.next(&from) else { return from };
    let start = from.timestamp().as_second();
    let period = (following.timestamp().as_second() - start).max(1);
    let due_after = |periods: i64| {
        let probe = Timestamp::from_second(start + periods * period).ok()?;
        schedule.next(&probe.to_zoned(from.time_zone().clone())).filter(|due| due.timestamp() <= now)
    };

    let mut low = 0;
    let mut high = (now.as_second() - start) / period + 1;
    while high - low > 1 {
        let middle = low + (high - low) / 2;
        if due_after(middle).is_some() { low = middle } else { high = middle }
    }
    due_after(low).unwrap_or(from)
}
