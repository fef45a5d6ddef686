//! Accessors of timestamps and durations, such as `getHours`.

use jiff::civil::DateTime;

use super::{Declaration, Outcome, expect_str};
use crate::cost::Charge::One;
use crate::value::{EvalError, Value};

macro_rules! parts {
    ($($name:literal => $part:expr;)*) => {
        &[$(
            ($name, "timestamp.() -> int", One, |_, args| timestamp_field(args, $part)),
            ($name, "timestamp.(string) -> int", One, |_, args| timestamp_field(args, $part)),
        )*
            ("getHours", "duration.() -> int", One, |_, args| duration_in_units(args, 3_600_000_000_000)),
            ("getMinutes", "duration.() -> int", One, |_, args| duration_in_units(args, 60_000_000_000)),
            ("getSeconds", "duration.() -> int", One, |_, args| duration_in_units(args, 1_000_000_000)),
            ("getMilliseconds", "duration.() -> int", One, |_, args| duration_in_units(args, 1_000_000)),
        ]
    };
}

pub(super) const DECLARATIONS: &[Declaration] = parts! {
    "getFullYear" => |at| i64::from(at.year());
    "getMonth" => |at| i64::from(at.month()) - 1;
    "getDate" => |at| i64::from(at.day());
    "getDayOfMonth" => |at| i64::from(at.day()) - 1;
    "getDayOfWeek" => |at| i64::from(at.weekday().to_sunday_zero_offset());
    "getDayOfYear" => |at| i64::from(at.day_of_year()) - 1;
    "getHours" => |at| i64::from(at.hour());
    "getMinutes" => |at| i64::from(at.minute());
    "getSeconds" => |at| i64::from(at.second());
    "getMilliseconds" => |at| i64::from(at.millisecond());
};

fn timestamp_field<'a>(args: &[Value<'a>], read_field: fn(&DateTime) -> i64) -> Outcome<'a> {
    let zone = args.get(1).map_or(Ok("UTC"), expect_str)?;
    let Value::Timestamp(at) = &args[0] else { return Err(EvalError::NoOverload) };

    let local = at.in_zone(zone).ok_or_else(|| EvalError::failed(format!("unknown time zone {zone}")))?;
    Ok(Value::Int(read_field(&local)))
}

fn duration_in_units<'a>(args: &[Value<'a>], unit: i64) -> Outcome<'a> {
    match &args[0] {
        Value::Duration(value) => Ok(Value::Int(value.0 / unit)),
        _ => Err(EvalError::NoOverload),
    }
}
