//! The server's flags for backups of volumes.

use anyhow::{Context as _, Result, bail, ensure};
use api_machinery::cron::Schedule;
use clap::Args;

use crate::controller::BackupSettings;
use crate::repository::PERIODS;

/// When volumes are backed up. The repository is among the flags of snapshots, which it holds too.
#[derive(Args, Clone, Debug)]
pub struct VolumeBackupFlags {
    /// When to back up volumes: a cron schedule in UTC, or such as "@every 6h" [default: "0 3 * * *"]
    #[arg(long, value_parser = backup::parse_schedule, value_name = "SCHEDULE")]
    volume_backup_schedule: Option<Schedule>,
    /// When to check and prune the backups, whether or not new ones succeed [default: "0 5 * * *"]
    #[arg(long, value_parser = backup::parse_schedule, value_name = "SCHEDULE")]
    volume_backup_check_schedule: Option<Schedule>,
    /// How many backups of a volume to keep, by last, hourly, daily, weekly, monthly and yearly
    /// [default: last=3,daily=7,weekly=4,monthly=6]
    #[arg(long, value_delimiter = ',', value_parser = parse_retention, value_name = "PERIOD=COUNT")]
    volume_backup_retention: Vec<(&'static str, u16)>,
}

fn parse_retention(text: &str) -> Result<(&'static str, u16)> {
    let (name, count) = text.split_once('=').context("must be of the form PERIOD=COUNT, such as daily=7")?;
    let periods = PERIODS.map(|(name, _)| name);
    let Some(period) = periods.into_iter().find(|period| *period == name.trim()) else {
        bail!("the period must be one of {}", periods.join(", "));
    };

    match count.trim().parse() {
        Ok(count @ 1..) => Ok((period, count)),
        _ => bail!("the count must be between 1 and 65535"),
    }
}

impl VolumeBackupFlags {
    /// Validates the flags. `None` without a repository. Writes and sends nothing.
    pub fn settings(&self, snapshots: &backup::ScheduleFlags) -> Result<Option<BackupSettings>> {
        let Some(location) = snapshots.repository()? else {
            ensure!(
                self.volume_backup_schedule.is_none()
                    && self.volume_backup_check_schedule.is_none()
                    && self.volume_backup_retention.is_empty(),
                "--volume-backup-schedule, --volume-backup-check-schedule and --volume-backup-retention require \
                 --volume-backup-repository"
            );
            return Ok(None);
        };

        let or_default = |given: &Option<Schedule>, default| match given {
            Some(schedule) => Ok(schedule.clone()),
            None => backup::parse_schedule(default),
        };
        let schedule = or_default(&self.volume_backup_schedule, "0 3 * * *")?;
        let check_schedule = or_default(&self.volume_backup_check_schedule, "0 5 * * *")?;

        let mut retention = self.volume_backup_retention.clone();
        if retention.is_empty() {
            retention = vec![("last", 3), ("daily", 7), ("weekly", 4), ("monthly", 6)];
        }
        Ok(Some(BackupSettings { location, schedule, check_schedule, retention }))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        volumes: VolumeBackupFlags,
        #[command(flatten)]
        snapshots: backup::ScheduleFlags,
    }

    fn parse(words: &[&str]) -> Result<Option<BackupSettings>> {
        let keys = ["skiff", "--etcd-s3-access-key=a", "--etcd-s3-secret-key=b"];
        let flags = Flags::try_parse_from(keys.iter().chain(words))?;
        flags.volumes.settings(&flags.snapshots)
    }

    #[test]
    fn a_repository_is_a_directory_or_an_s3_address() {
        for (address, name) in [
            ("/mnt//backup/", "/mnt/backup"),
            ("s3://bucket/folder/", "s3://bucket/folder"),
            ("s3:http://127.0.0.1:9000/bucket", "s3:http://127.0.0.1:9000/bucket"),
        ] {
            let settings = parse(&["--volume-backup-repository", address]).unwrap().unwrap();
            assert_eq!(settings.location.name(), name);
        }

        for address in
            ["backup", "sftp:host:/backup", "s3:http://host", "s3:http://user:key@host/bucket", "s3://"]
        {
            assert!(parse(&["--volume-backup-repository", address]).is_err(), "{address}");
        }
    }

    #[test]
    fn settings_that_would_have_no_effect_or_keep_nothing_are_refused() {
        assert!(parse(&[]).unwrap().is_none());
        assert!(parse(&["--volume-backup-schedule=@daily"]).is_err());

        for retention in ["daily=0", "daily", "often=1", "daily=-1"] {
            let words = ["--volume-backup-repository=/backup", "--volume-backup-retention", retention];
            assert!(parse(&words).is_err(), "{retention}");
        }
    }
}
