//! The tables below `/debug/api_priority_and_fairness/`, with upstream's columns.

use std::time::Duration;

use jiff::Timestamp;

use crate::dispatcher::Dispatcher;
use crate::estimate::Nanos;
use crate::level::{DETAIL_SEPARATOR, Level, Phase, RequestRecord};
use crate::queues::{Queue, RejectReason};
use crate::spec::LimitResponse;

const LEVEL_COLUMNS: &str = "PriorityLevelName ActiveQueues IsIdle IsQuiescing WaitingRequests ExecutingRequests \
    DispatchedRequests RejectedRequests TimedoutRequests CancelledRequests";
const QUEUE_COLUMNS: &str = "PriorityLevelName Index PendingRequests ExecutingRequests SeatsInUse NextDispatchR \
    InitialSeatsSum MaxSeatsSum TotalWorkSum";
/// `FlowDistingsher` is upstream's spelling.
const REQUEST_COLUMNS: &str = "PriorityLevelName FlowSchemaName QueueIndex RequestIndexInQueue FlowDistingsher \
    ArriveTime InitialSeats FinalSeats AdditionalLatency StartTime";
const DETAIL_COLUMNS: &str = " UserName Verb APIPath Namespace Name APIVersion Resource SubResource";
/// Of a level with more queues, only these and the active ones are listed.
const MAX_IDLE_QUEUES: u32 = 1024;
/// The start time of a request that waits.
const ZERO_TIME: &str = "0001-01-01T00:00:00Z";
/// The queue index or position of a request that has none.
const NO_INDEX: i64 = -1;

/// The table with this name, such as `dump_queues`. `details` adds each request's attributes to `dump_requests`.
pub fn table(dispatcher: &Dispatcher, name: &str, details: bool, now: Timestamp) -> Option<String> {
    let columns = match name {
        "dump_priority_levels" => LEVEL_COLUMNS.to_owned(),
        "dump_queues" => QUEUE_COLUMNS.to_owned(),
        "dump_requests" => [REQUEST_COLUMNS, if details { DETAIL_COLUMNS } else { "" }].concat(),
        _ => return None,
    };
    let mut rows: Vec<Vec<String>> = vec![columns.split(' ').map(str::to_owned).collect()];

    let levels = dispatcher.levels();
    let origin = now - Duration::from_nanos(dispatcher.timer.now());
    for shared in levels.all() {
        let own = shared.with(|level| match name {
            "dump_priority_levels" => vec![level_row(level, levels.quiescing.contains_key(&shared.name))],
            "dump_queues" => queue_rows(level),
            _ => request_rows(level, details, origin),
        });
        for mut row in own {
            row.insert(0, shared.name.clone());
            rows.push(row);
        }
    }
    drop(levels);

    Some(format_columns(&rows))
}

fn cells(values: &[&dyn std::fmt::Display]) -> Vec<String> {
    values.iter().map(ToString::to_string).collect()
}

fn level_row(level: &Level, quiescing: bool) -> Vec<String> {
    let rejected = |reason: RejectReason| {
        level.schemas.iter().map(|schema| schema.rejected[reason as usize]).sum::<u64>()
    };
    cells(&[
        &level.set.queues.values().filter(|queue| !queue.waiting.is_empty()).count(),
        &level.is_idle(),
        &quiescing,
        &level.waiting.iter().sum::<u32>(),
        &level.executing.iter().sum::<u32>(),
        &level.schemas.iter().map(|schema| schema.dispatched).sum::<u64>(),
        &(rejected(RejectReason::ConcurrencyLimit) + rejected(RejectReason::QueueFull)),
        &rejected(RejectReason::TimeOut),
        &rejected(RejectReason::Cancelled),
    ])
}

fn queue_rows(level: &Level) -> Vec<Vec<String>> {
    let listed = match level.spec.response {
        LimitResponse::Queue(queuing) => queuing.queues.min(MAX_IDLE_QUEUES),
        LimitResponse::Exempt | LimitResponse::Reject => 0,
    };

    let idle = Queue::default();
    let active_beyond = level.set.queues.range(listed..).map(|(index, _)| *index);
    let indexes = (0..listed).chain(active_beyond);
    indexes.map(|index| queue_row(index, level.set.queues.get(&index).unwrap_or(&idle))).collect()
}

fn queue_row(index: u32, queue: &Queue) -> Vec<String> {
    cells(&[
        &index,
        &queue.waiting.len(),
        &queue.executing,
        &queue.seats_in_use,
        &format!("{:.8}ss", queue.next_dispatch),
        &queue.waiting.iter().map(|request| request.work.initial_seats).sum::<u32>(),
        &queue.waiting.iter().map(|request| request.work.seats()).sum::<u32>(),
        &format!("{:.8}ss", queue.waiting_work),
    ])
}

fn request_rows(level: &Level, with_details: bool, origin: Timestamp) -> Vec<Vec<String>> {
    let mut rows = Vec::new();
    for queue in level.set.queues.values() {
        for (position, request) in (0..).zip(&queue.waiting) {
            rows.push(request_row(level, &level.records[request.id], position, with_details, origin));
        }
    }

    for record in level.records.iter().filter(|record| record.phase == Phase::Executing) {
        rows.push(request_row(level, record, NO_INDEX, with_details, origin));
    }
    rows
}

fn request_row(
    level: &Level,
    record: &RequestRecord,
    position: i64,
    with_details: bool,
    origin: Timestamp,
) -> Vec<String> {
    let [distinguisher, user, verb, path, namespace, name, group, version, resource, subresource] =
        read_details(record);
    let time = |at: Nanos| (origin + Duration::from_nanos(at)).to_string();
    let started = if record.phase == Phase::Waiting { ZERO_TIME.to_owned() } else { time(record.started) };
    let latency = match record.work.additional_latency {
        0 => "0s".to_owned(),
        nanos => format!("{:?}", Duration::from_nanos(nanos)),
    };

    let mut row = cells(&[
        &level.schemas[record.schema].name,
        &record.queue.map_or(NO_INDEX, i64::from),
        &position,
        &distinguisher,
        &time(record.arrived),
        &record.work.initial_seats,
        &record.work.final_seats,
        &latency,
        &started,
    ]);
    if with_details {
        let api_version = if group.is_empty() { version } else { format!("{group}/{version}") };
        row.extend([user, verb, path, namespace, name, api_version, resource, subresource]);
    }
    row
}

/// The parts of [`RequestRecord::details`], escaped because clients choose them.
fn read_details(record: &RequestRecord) -> [String; 10] {
    let mut parts = record.details.split(|byte| *byte == DETAIL_SEPARATOR);
    std::array::from_fn(|_| {
        String::from_utf8_lossy(parts.next().unwrap_or_default()).escape_debug().to_string()
    })
}

/// Separates cells by commas, and pads them into columns.
fn format_columns(rows: &[Vec<String>]) -> String {
    let lines = Vec::from_iter(rows.iter().map(|row| row.join(",\t")));
    api_machinery::terminal::align_columns(&lines, 7, 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::estimate::Work;
    use crate::{Attributes, Demand};

    #[tokio::test(start_paused = true)]
    async fn a_request_is_one_row_whatever_its_user_is_called() {
        let dispatcher = Dispatcher::new(10);
        let request = Attributes {
            user: "a\nb",
            verb: "list",
            api_group: "apps",
            api_version: "v1",
            resource: "deployments",
            path: "/apis/apps/v1/deployments",
            ..Attributes::default()
        };
        let demand = Demand { work: Work::list(250_000, 10), watches: None, unbounded: false };
        let _seat = dispatcher.classify(&request, false).enter(&request, demand).expect("free seats");
        let lines = |name| {
            let text = table(&dispatcher, name, true, Timestamp::UNIX_EPOCH).expect("a table");
            text.lines().skip(1).map(|line| line.replace(' ', "")).collect::<Vec<_>>()
        };
        let time = "1970-01-01T00:00:00Z";
        let details = r"a\nb,list,/apis/apps/v1/deployments,,,apps/v1,deployments,";
        assert_eq!(
            lines("dump_requests"),
            [format!(r"catch-all,catch-all,-1,-1,a\nb,{time},3,0,0s,{time},{details}")]
        );
        assert_eq!(
            lines("dump_priority_levels"),
            ["catch-all,0,false,false,0,1,1,0,0,0", "exempt,0,true,false,0,0,0,0,0,0"]
        );
        assert_eq!(table(&dispatcher, "other", false, Timestamp::UNIX_EPOCH), None);
    }
}
