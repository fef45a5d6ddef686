//! Values in the syntax of Go's libraries, which upstream's API has inherited.

pub mod cron;
pub mod duration;
pub mod go_regexp;
pub mod go_text;
pub mod go_time;
